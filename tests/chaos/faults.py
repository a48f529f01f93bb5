"""Faults of processes, machines and the network. Each function injects one, holds it, and removes it again."""

import contextlib
import itertools
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from manor.host.kernel import cgroups
from manor.host.kernel.files import sync_directory
from tests.chaos.nodes import NotApplicable
from tests.chaos.observer import read_instances
from tests.wrong_clock import set_clock

HEADROOM_MIB = 400
CORRECTION_HEARD_S = 2  # until then, a second wrong clock would seem to be in the majority
HOG = "import time; kept = [(b'x' * 20_000_000, time.sleep(0.1)) for _ in range(50)]"


@contextlib.contextmanager
def holding(lock, wait_s=0):
    if not lock.acquire(timeout=wait_s):
        raise NotApplicable("another fault has the same target")
    try:
        yield
    finally:
        lock.release()


def kill_daemon(run, node, fault):
    node.signal(node.daemon(fault.target), signal.SIGKILL)
    time.sleep(fault.seconds)


def pause_daemon(run, node, fault):
    process = node.daemon(fault.target)
    with run.condition(f"{fault.target} paused", node):
        node.signal(process, signal.SIGSTOP)
        time.sleep(fault.seconds)
        node.signal(process, signal.SIGCONT)


def restart_daemon(run, node, fault):
    node.run("systemctl", "restart", "--no-block", fault.target)
    time.sleep(fault.seconds)


def _find_container(run, preferred, service):
    """Return a node that runs the service, and the processes of one instance there, without its init."""
    for node in (preferred, *run.bed.nodes.values()):
        with contextlib.suppress(NotApplicable):
            processes = node.processes()
            for instance in read_instances(node, processes):
                if instance.service == service:
                    inside = [one for one in processes if one.unit == instance.unit and one.node_pid >= instance.pid]
                    return node, inside
    raise NotApplicable(f"{service} is not running")


def _signal_container(run, node, service, number):
    node, processes = _find_container(run, node, service)
    for process in processes:
        node.signal(process, number)


def kill_container(run, node, fault):
    _signal_container(run, node, fault.target, signal.SIGKILL)
    time.sleep(fault.seconds)


def hang_program(run, node, fault):
    """It is never continued: the health check has to notice."""
    _signal_container(run, node, "site/web", signal.SIGSTOP)
    time.sleep(fault.seconds)


@contextlib.contextmanager
def site_bug(run, node, name):
    switch = run.bed.ledger / f"{name}.{node.name}"
    switch.touch()
    try:
        yield
    finally:
        switch.unlink(missing_ok=True)


def leak_memory(run, node, fault):
    with site_bug(run, _find_container(run, node, "site/web")[0], "leak"):
        time.sleep(fault.seconds)


def exit_at_once(run, node, fault):
    node = _find_container(run, node, "site/web")[0]
    with site_bug(run, node, "exit"):
        _signal_container(run, node, "site/web", signal.SIGKILL)
        time.sleep(fault.seconds)


def _power_cycle(run, node, off_s):
    with run.condition("off", node):
        node.power_off()
        time.sleep(off_s)
        node.power_on()
    run.bed.network.apply()


def power_loss(run, node, fault):
    with holding(node.hardware):
        _power_cycle(run, node, fault.seconds)


def power_loss_twice(run, node, fault):
    with holding(node.hardware):
        _power_cycle(run, node, 0)
        time.sleep(fault.seconds)
        _power_cycle(run, node, 0)


def power_loss_all(run, node, fault):
    with contextlib.ExitStack() as stack:
        for one in run.bed.nodes.values():
            stack.enter_context(holding(one.hardware, wait_s=30))
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda one: _power_cycle(run, one, fault.seconds), run.bed.nodes.values()))


def full_disk(run, node, fault):
    with holding(node.hardware), run.condition("disk", node):
        for _ in range(int(fault.seconds)):  # again and again, as a runaway log would
            node.fill_disk()
            time.sleep(1)
        node.path("/filler").unlink()
        sync_directory(node.path("/"))  # or a power loss brings it back


def read_only_disk(run, node, fault):
    with holding(node.hardware), run.condition("disk", node):
        node.break_disk()
        time.sleep(fault.seconds)
        _power_cycle(run, node, 0)


def memory_pressure(run, node, fault):
    """Limit the node's memory, and let a process grow until the page cache is gone and the OOM killer acts."""
    at = cgroups.layout()
    file, unlimited = ("memory.max", "max") if at.kind is cgroups.Kind.V2 else ("memory.limit_in_bytes", "-1")
    limit = Path(f"{at.hierarchy('memory')}{node.spec.cgroup}/{file}")
    with holding(node.hardware), run.condition("memory", node):
        limit.write_text(f"{int(sum(one.rss_mib for one in node.processes()) / 2) + HEADROOM_MIB}M")
        try:
            node.run("systemd-run", "--collect", f"-pRuntimeMaxSec={fault.seconds}", "python3", "-c", HOG)
            time.sleep(fault.seconds)
        finally:
            limit.write_text(unlimited)


def clock_jump(run, node, fault):
    """The node's clock is `target` seconds ahead, and is then corrected. Meanwhile a schedule may reach no node."""
    with holding(run.bed.wrong_clock), run.condition("clock", node), run.condition("verwalter paused"):
        set_clock(run.bed.ledger, node.name, fault.target)
        try:
            time.sleep(fault.seconds)
        finally:
            set_clock(run.bed.ledger, node.name, 0)
        time.sleep(CORRECTION_HEARD_S)


def _lose(run, fault, links, percent=100):
    with run.bed.network.losing(links, percent), run.condition("network"):
        time.sleep(fault.seconds)


def _links(run, node=None):
    return [link for link in itertools.permutations(run.bed.nodes, 2) if node is None or node.name in link]


def partition(run, node, fault):
    _lose(run, fault, _links(run, node))


def three_way_partition(run, node, fault):
    _lose(run, fault, _links(run))


def one_way_link(run, node, fault):
    """The node's packets to its first or second peer are lost, or all that it sends, or all that it should receive."""
    sent = [link for link in _links(run) if link[0] == node.name]
    choices = {"first": sent[:1], "second": sent[1:], "mute": sent, "deaf": [link[::-1] for link in sent]}
    _lose(run, fault, choices[fault.target])


def packet_loss(run, node, fault):
    _lose(run, fault, _links(run, node), fault.target)


def delay(run, node, fault):
    with run.bed.network.delaying(node, fault.target), run.condition("network"):
        time.sleep(fault.seconds)
