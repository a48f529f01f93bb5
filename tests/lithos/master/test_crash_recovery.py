"""Containers survive master crashes and reloads, and one instance's failure affects no other."""

from __future__ import annotations

import contextlib
import os
import random
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest

from manor.host.kernel import cgroups, mounts
from manor.host.kernel.process import boot_id, is_alive, parent
from manor.host.lithos_files.state import Record, RecordStore
from tests import busy_mounts
from tests.lithos.machine import BIN, PATIENCE_S, SLEEPER, Machine, shell
from tests.simulation_size import size
from tests.waiting import wait_until

PATH = {"PATH": "/bin"}
WEB: dict[str, Any] = {"image": "first", "config": "/config/web.yaml"}


def with_volumes(config: dict[str, Any], volumes: str) -> str:
    """Tags are YAML, which JSON cannot write."""
    import json

    return json.dumps({**config, "volumes": "V"}).replace('"V"', volumes)


def kill(machine: Machine, name: str, number: int = signal.SIGKILL) -> int:
    pid = machine.pid(name)
    os.kill(pid, number)
    return pid


def wait_other_pid(machine: Machine, name: str, before: int) -> int:
    def other() -> int | None:
        found = machine.instances().get(name)
        return found.pid if found is not None and found.state == "ready" and found.pid != before else None

    return wait_until(other, machine.describe) or 0


def changed(machine: Machine, how: str) -> list[str | Path]:
    """A master whose `loop` is another one."""
    program = machine.root / "changed.py"
    imports = "import sys\nfrom manor.lithos.commands import tree\nfrom manor.lithos.master import loop\n"
    program.write_text(f"{imports}{how}\nsys.exit(tree.main())\n")
    return [sys.executable, program]


# --- what happened without a master -----------------------------------------------------------------------------------


def test_deaths_without_a_master_are_told_and_counted_by_the_next(machine: Machine) -> None:
    leaves = shell("trap 'exit 3' USR1; echo up; while :; do busybox sleep 0.1; done", environ=PATH)
    machine.image("first", {"leaves": leaves, "web": SLEEPER})
    machine.processes({"leaves": {**WEB, "config": "/config/leaves.yaml"}, "web": WEB})
    began = time.monotonic()
    machine.start()
    machine.wait_states(leaves_0="ready", web_0="ready")
    wait_until(lambda: machine.said("up"), machine.describe)
    machine.kill()
    before = {name: machine.pid(name) for name in ("shop/leaves.0", "shop/web.0")}
    kill(machine, "shop/leaves.0", signal.SIGUSR1)
    kill(machine, "shop/web.0")
    wait_until(lambda: not any(Path(f"/proc/{pid}").exists() for pid in before.values()), "the ends")
    longest_s = time.monotonic() - began
    time.sleep(3)  # the uptime that is told must not grow by it
    machine.start()
    for name, pid in before.items():
        wait_other_pid(machine, name, pid)
    said = machine.output()
    for text in ('"shop/leaves.0" exited with code 3, uptime', '"shop/web.0" killed by signal SIGKILL[9], uptime'):
        uptime = said.partition(text)[2].split("s", 1)[0]
        assert uptime and int(uptime) <= longest_s, said
    assert (machine.metric("deaths_total"), machine.metric("failures_total")) == (2, 2), machine.describe()


def test_a_watchdog_is_heard_by_the_next_master(machine: Machine) -> None:
    probes = {"readiness": {"notify": "systemd"}, "health": {"notify": "systemd", "interval": 3, "failures": 2}}
    machine.image("first", {"web": {"executable": "/bin/guest", "arguments": ["watchdog"], **probes}})
    machine.processes({"web": WEB})
    machine.start()
    before = machine.wait_states(web_0="ready")["shop/web.0"].pid
    machine.kill()
    machine.start()
    machine.restarted(2)
    machine.signal(signal.SIGHUP)
    machine.restarted(3)
    time.sleep(10)  # longer than it takes to be found unhealthy
    status = machine.instances()["shop/web.0"]
    assert (status.pid, status.state, status.restarts) == (before, "ready", 0), machine.describe()


def test_each_has_its_whole_kill_timeout_whatever_was_going_on(machine: Machine) -> None:
    stubborn = shell("trap 'echo TERM' TERM; echo up; while :; do busybox sleep 0.1; done", environ=PATH)
    for image in ("first", "second"):
        machine.image(image, {"web": {**stubborn, "kill-timeout": 8}})
    machine.processes({"adopted": WEB, "upgraded": WEB})
    machine.start()
    machine.wait_states(adopted_0="ready", upgraded_0="ready")
    wait_until(lambda: machine.said("up") == 2)
    machine.kill()
    machine.processes({"adopted": WEB, "running": WEB, "upgraded": {**WEB, "image": "second"}})
    master = machine.start()
    machine.wait_states(adopted_0="ready", running_0="ready", upgraded_0="stopping")
    wait_until(lambda: machine.said("up") == 3)
    time.sleep(1.5)
    machine.signal(signal.SIGTERM)
    assert master.wait(PATIENCE_S) == 0
    assert machine.said("TERM") == 3
    lines = [line for line in machine.log().splitlines() if "did not stop in 8 s" in line]
    assert ["upgraded" in line for line in lines] == [True, False, False], "the first signal's deadline comes first"


@pytest.mark.simulate
@pytest.mark.timeout(400)
@pytest.mark.slow
def test_commands_come_to_their_own_end_whatever_the_master_does(machine: Machine) -> None:
    machine.image(
        "first", {"seven": {"kind": "Command", **shell("busybox sleep 0.2; exit 7", environ=PATH)}, "web": SLEEPER}
    )
    machine.processes({"seven": {"kind": "Command", **WEB, "config": "/config/seven.yaml"}, "web": WEB})
    machine.start()
    machine.wait_states(web_0="ready")
    loop = f"while :; do {BIN}/lithos_cmd --master {machine.config} shop seven; echo status $?; done"
    with subprocess.Popen(["sh", "-c", loop], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as commands:
        lives = 1
        for number in range(size(70, 7)):
            if number % 7 in (2, 5):
                machine.kill()
                machine.start()
            else:
                machine.signal(signal.SIGHUP)
            lives += 1
            machine.restarted(lives)
        assert commands.stdout is not None
        statuses = [commands.stdout.readline() for _ in range(6)]  # so many at least, however slow they are
        commands.terminate()
        wait_until(lambda: not machine.groups_of_commands(), "the last command")
        statuses += commands.stdout.readlines()
    assert {line.strip() for line in statuses} - {""} == {"status 7"}
    assert machine.stop() == 0
    assert machine.leftovers() == []


BEGINS = """
import itertools
from manor.host.kernel import cgroups, process
from manor.host.lithos_files import state

numbers, read_all = itertools.count(1), state.RecordStore.read_all

def then_a_command_begins(store):
    found, number = read_all(store), next(numbers)
    record = state.Record(
        name=f"shop/cmd.new.{number}", owner="cmd", config='{"image": "x", "config": "/x"}', boot_id=process.boot_id(),
        id=f"shop+cmd.new.{number}+1", state="starting", owner_pid=OWNER, owner_start_time=process.start_time(OWNER),
    )
    store.write(record)
    (store._directory / record.id).mkdir()
    cgroups.make(f"GROUP/shop:cmd.new.{number}.scope", at=cgroups.layout())
    return found

state.RecordStore.read_all = then_a_command_begins
"""


def test_a_command_that_begins_while_a_master_does_is_left_alone(machine: Machine) -> None:
    """Between the master's reading of records and whatever it does next."""
    machine.image("first", {"web": SLEEPER})
    machine.processes({"web": WEB})
    begins = BEGINS.replace("OWNER", str(os.getpid())).replace("GROUP", f"/{machine.cgroup}")
    machine.start(program=changed(machine, begins))
    machine.wait_states(web_0="ready")
    assert machine.stop() == 0
    groups = machine.groups_of_commands()
    assert len(groups) >= 2 and "no container" not in machine.log(), machine.describe()
    directories = [path for path in (machine.run_dir / "containers").iterdir() if path.is_dir()]
    assert len(directories) == len(groups)


# --- restart-process-only ---------------------------------------------------------------------------------------------


def test_only_the_process_is_restarted_and_its_files_stay(machine: Machine) -> None:
    script = "busybox cat /tmp/x 2> /dev/null; echo kept > /tmp/x; busybox sleep 99 & echo up; exec busybox sleep 1000"
    config = shell(script, environ=PATH, **{"restart-process-only": True, "restart-timeout": 0.2})
    machine.image("first", {"web": with_volumes(config, "{/tmp: !Tmpfs }")})
    machine.processes({"web": WEB})
    machine.start()
    machine.wait_states(web_0="ready")
    wait_until(lambda: machine.said("up") == 1, machine.describe)
    init = machine.record("shop/web.0").init_pid
    pid = kill(machine, "shop/web.0")
    wait_other_pid(machine, "shop/web.0", pid)
    wait_until(lambda: machine.said("kept") == 1, machine.describe)
    name = Path(f"/proc/{machine.pid('shop/web.0')}/cmdline")
    wait_until(lambda: name.read_bytes().endswith(b"sleep\x001000\0"), "the new process, not what the old one left")
    assert machine.record("shop/web.0").init_pid == init
    assert machine.output().count('Starting "shop/web.0"') == 2
    assert (machine.metric("starts_total"), machine.metric("deaths_total")) == (2, 1)


def test_processes_that_init_restarted_without_a_master_are_counted(machine: Machine) -> None:
    machine.image("first", {"web": {**SLEEPER, "restart-process-only": True, "restart-timeout": 0.1}})
    machine.processes({"web": WEB, "zoo": WEB})
    machine.start()
    machine.wait_states(web_0="ready", zoo_0="ready")
    record, pid = machine.record("shop/web.0"), machine.pid("shop/web.0")
    machine.kill()
    children = Path(f"/proc/{record.init_pid}/task/{record.init_pid}/children")
    for _ in range(3):
        os.kill(pid, signal.SIGKILL)
        others = lambda known=str(pid): [word for word in children.read_text().split() if word != known]  # noqa: E731
        pid = int(wait_until(others, "another process")[0])
    inside = machine.run("lithos_cmd", "--master", machine.config, "--in", "shop/web.0", "/bin/busybox", "env")
    assert (inside.returncode, "LITHOS_NAME=shop/web.0" in inside.stdout) == (0, True), inside.stderr
    assert machine.run("lithos_ps", "-C", machine.config, "--pid", "shop/web.0").stdout == f"{pid}\n"
    machine.start()
    wait_until(lambda: machine.metric("deaths_total") == 3, machine.describe)
    wait_until(lambda: machine.instances()["shop/web.0"].pid == pid, machine.describe)
    assert machine.metric("starts_total") == 2 + 3, "nobody was started beside one that was not adopted yet"
    assert machine.switch({}).returncode == 0
    wait_until(lambda: machine.states() == {}, machine.describe)
    assert not is_alive(record.init_pid, record.init_start_time) and machine.metric("deaths_total") == 5


# --- starts under fire ------------------------------------------------------------------------------------------------


@pytest.mark.timeout(900)
@pytest.mark.slow
def test_killing_any_process_of_a_start_costs_that_start_only(machine: Machine) -> None:
    machine.image("first", {"web": {**SLEEPER, "restart-timeout": 0.05}})
    machine.processes({"web": {**WEB, "instances": 8}})
    machine.start()
    everybody = {f"web_{index}": "ready" for index in range(8)}
    machine.wait_states(**everybody)
    chance, killed = random.Random(79), 0
    while killed < 200:
        group = f"/{machine.cgroup}/shop:web.{chance.randrange(8)}.scope"
        if pids := cgroups.processes(group):
            with contextlib.suppress(OSError):  # it has ended by itself
                pid = chance.choice(pids)
                if "lithos_tree" not in Path(f"/proc/{pid}/comm").read_text():  # ours, in the moment of a fork
                    os.kill(pid, signal.SIGKILL)
                    killed += 1
        time.sleep(chance.random() * 0.02)
    machine.wait_states(**everybody)
    wait_until(lambda: machine.metric("removals") == 0, machine.describe)
    for index in range(8):
        pids = cgroups.processes(f"/{machine.cgroup}/shop:web.{index}.scope")
        assert len(pids) == 2, [Path(f"/proc/{pid}/cmdline").read_bytes() for pid in pids]
    assert len(list((machine.run_dir / "containers").glob("*.json"))) == 8
    assert machine.stop() == 0
    assert machine.leftovers() == []


def test_the_group_stays_and_a_missing_program_heals(machine: Machine) -> None:
    spin = "i=0; while [ $i -lt 100000 ]; do i=$((i + 1)); done; exec busybox sleep 1000"
    machine.image("first", {"web": shell(spin, environ=PATH, **{"restart-timeout": 0.2})})
    machine.processes({"web": WEB})
    master = machine.start(in_own_mounts=True)
    machine.wait_states(web_0="ready")
    group = cgroups.layout().hierarchy("cpuacct") or cgroups.layout().unified
    assert group is not None
    usage = group / machine.cgroup / "shop:web.0.scope" / "cpuacct.usage"
    inode, used = usage.parent.stat().st_ino, 0
    for _ in range(5):
        now = int(usage.read_text())
        assert now >= used
        used = now
        wait_other_pid(machine, "shop/web.0", kill(machine, "shop/web.0"))
    enter = ["nsenter", "-t", str(master.pid), "-m"]
    subprocess.run([*enter, "mount", "--bind", "/dev/null", "/usr/bin/bwrap"], check=True)
    pid = kill(machine, "shop/web.0")
    wait_until(lambda: "bwrap" in machine.error("shop/web.0"), machine.describe)
    subprocess.run([*enter, "umount", "--lazy", "/usr/bin/bwrap"], check=True)  # somebody may just try it
    wait_other_pid(machine, "shop/web.0", pid)
    assert usage.parent.stat().st_ino == inode and int(usage.read_text()) >= used
    wait_until(lambda: machine.metric("removals") == 0, machine.describe)
    assert len(list((machine.run_dir / "containers").iterdir())) == 2, "one record, one directory"


ONLY_V2 = """
for hierarchy in $(awk '$3 ~ /^cgroup/ {print $2}' /proc/self/mounts); do umount -l $hierarchy; done
umount -l /sys/fs/cgroup 2> /dev/null
mount -t cgroup2 none /sys/fs/cgroup && exec "$@"
"""


def test_control_groups_of_v2_only(machine: Machine) -> None:
    """All but the limits: on a machine with a hybrid layout its controllers are not to be had here."""
    loud = shell("while :; do busybox seq 1 3000; busybox sleep 0.2; done", environ=PATH)
    machine.sandbox("shop", **{"output-size": "64Ki"})
    machine.image("first", {"web": {**SLEEPER, "restart-timeout": 0.1, "memory-limit": "20Mi"}, "loud": loud})
    machine.processes({"loud": {**WEB, "config": "/config/loud.yaml"}, "web": WEB})
    program = ["unshare", "--mount", "sh", "-c", ONLY_V2, "sh", f"{BIN}/lithos_tree"]
    master = machine.start(program=program)
    machine.wait_states(loud_0="ready", web_0="ready")
    pid = machine.pid("shop/web.0")
    for process, group in ((pid, "shop:web.0.scope"), (master.pid, "lithos_tree.scope")):
        assert f"0::/{machine.cgroup}/{group}\n" in Path(f"/proc/{process}/cgroup").read_text()
    wait_other_pid(machine, "shop/web.0", kill(machine, "shop/web.0"))
    wait_until(lambda: (machine.log_dir / "output/shop/loud.0.log.1").exists(), machine.describe)
    machine.kill()
    machine.start(program=program)
    machine.restarted(2)
    machine.signal(signal.SIGHUP)
    machine.restarted(3)
    assert machine.wait_states(loud_0="ready", web_0="ready")["shop/web.0"].restarts == 1
    assert machine.stop() == 0
    assert machine.leftovers() == []


@pytest.mark.slow
def test_what_a_process_leaves_holds_up_nobody(machine: Machine) -> None:
    once = "[ -e /tmp/once ] && exec busybox sleep 1000; echo > /tmp/once; exec guest litter 20000 100000"
    machine.sandbox("shop", **{"writable-paths": {"/": str(machine.host_dir)}})
    machine.host_dir.chmod(0o777)
    volumes = "{/data: !Statedir , /tmp: !Persistent {}}"
    machine.image("first", {"web": with_volumes(shell(once, environ=PATH, workdir="/data"), volumes), "other": SLEEPER})
    machine.processes({"web": WEB, "other": {**WEB, "config": "/config/other.yaml"}})
    go = machine.root / "go"
    wait = f"import os, time\ndef remove(*args, remove=loop.remove, **how):\n    while not os.path.exists({str(go)!r}):"
    machine.start(program=changed(machine, f"{wait} time.sleep(0.01)\n    remove(*args, **how)\nloop.remove = remove"))
    machine.wait_states(web_0="ready", other_0="ready")
    wait_until(lambda: machine.said("littered") == 1, machine.describe)
    (left,) = [path for path in (machine.run_dir / "state").iterdir() if any(path.iterdir())]
    pid = kill(machine, "shop/web.0")
    wait_other_pid(machine, "shop/web.0", pid)
    wait_other_pid(machine, "shop/other.0", kill(machine, "shop/other.0"))
    assert left.exists()
    go.touch()
    wait_until(lambda: not left.exists(), machine.describe)


def _times_run(threads: Path) -> list[str]:
    lines = (line for path in threads.glob("*/status") for line in path.read_text().splitlines())
    return [line for line in lines if "ctxt_switches" in line]


@pytest.mark.slow
def test_a_hundred_instances(machine: Machine) -> None:
    machine.image("first", {"web": SLEEPER})
    machine.processes({"web": {**WEB, "instances": 100}})
    machine.start()
    everybody = {f"web_{index}": "ready" for index in range(100)}
    machine.wait_states(**everybody)
    pids = {one.pid for one in machine.instances().values()}
    machine.signal(signal.SIGHUP)
    machine.restarted(2)
    assert {one.pid for one in machine.wait_states(**everybody).values()} == pids
    assert machine.master is not None
    threads = Path(f"/proc/{machine.master.pid}/task")

    def sleeps() -> bool:
        """Quiet containers cost it nothing: there are seconds in which no thread of it runs."""
        before = _times_run(threads)
        time.sleep(5)
        return _times_run(threads) == before

    # A thread may end while it is read.
    wait_until(sleeps, "a master that polls nothing", tolerate=(FileNotFoundError, ProcessLookupError))
    assert machine.stop() == 0
    assert machine.leftovers() == []


def test_a_start_that_hangs_holds_up_its_own_instance_only(machine: Machine) -> None:
    """As a file server does that is gone."""
    gone = machine.root / "hosts"
    os.mkfifo(gone)
    machine.sandbox("far", **{"hosts-file": str(gone)})
    image = machine.image("first", {"web": {**SLEEPER, "restart-timeout": 0.1}})
    (image / "etc/hosts").write_text("")
    machine.processes({"web": {**WEB, "instances": 3}})
    machine.processes({"web": {**WEB, "instances": 2}}, sandbox="far")
    machine.start(program=changed(machine, "loop.START_WITHIN_S = 1.0"))
    wait_until(lambda: [machine.states().get(f"shop/web.{i}") for i in range(3)] == ["ready"] * 3, machine.describe)
    wait_until(lambda: "waits until what earlier" in machine.error("far/web.0"), machine.describe)
    assert "it hangs: not started within 1 s" in machine.log()
    wait_other_pid(machine, "shop/web.0", kill(machine, "shop/web.0"))

    def answer() -> bool:
        with contextlib.suppress(OSError), open(os.open(gone, os.O_WRONLY | os.O_NONBLOCK), "wb") as file:
            file.write(b"127.0.0.1 localhost\n")
        return machine.states().get("far/web.0") == machine.states().get("far/web.1") == "ready"

    wait_until(answer, machine.describe)
    wait_until(lambda: machine.metric("removals") == 0, "the end of starts that came too late")
    assert machine.stop() == 0
    assert machine.leftovers() == []


def test_exited_containers_are_reaped_after_starts_and_after_a_reload(machine):
    """SIGCHLD is blocked during starts. An instance that is not restarted has no later start to reap it."""
    machine.image("first", {"web": {**SLEEPER, "restart-timeout": 3600}})
    machine.processes({"web": {**WEB, "instances": 2}})
    machine.start()
    wait_until(lambda: list(machine.states().values()) == ["ready"] * 2, machine.describe)
    for starts, name in enumerate(machine.states(), 2):
        init = parent(machine.pid(name))
        kill(machine, name)
        wait_until(lambda init=init: not os.path.exists(f"/proc/{init}"), f"the init of {name} is reaped")
        machine.signal(signal.SIGHUP)
        machine.restarted(starts)


def test_a_full_runtime_directory_costs_no_supervision(machine: Machine) -> None:
    """A process can fill it by its !Statedir."""
    subprocess.run(["mount", "-o", "remount,size=2m", machine.run_dir], check=True)
    machine.image("first", {"web": SLEEPER})
    machine.processes({"web": WEB})
    machine.start()
    pid = machine.wait_states(web_0="ready")["shop/web.0"].pid
    filler = machine.run_dir / "filler"
    with contextlib.suppress(OSError), open(filler, "wb", buffering=0) as file:
        while file.write(b"x" * 4096):
            pass
    machine.kill()
    master = machine.start()
    wait_until(lambda: master.poll() is not None or 'Adopted "shop/web.0"' in machine.log(), machine.describe)
    assert master.poll() is None, machine.describe()
    filler.unlink()
    wait_until(lambda: (status := machine.status()) and status.master == master.pid, machine.describe)
    assert machine.pid("shop/web.0") == pid
    wait_other_pid(machine, "shop/web.0", kill(machine, "shop/web.0"))


def test_a_disk_for_logs_that_is_read_only_costs_lines_only(machine: Machine) -> None:
    machine.image("first", {"web": SLEEPER})
    machine.processes({"web": WEB})
    machine.start()
    machine.wait_states(web_0="ready")
    mounts.bind(machine.log_dir, machine.log_dir, read_only=True)
    machine.signal(signal.SIGHUP)
    machine.restarted(2)
    wait_other_pid(machine, "shop/web.0", kill(machine, "shop/web.0"))
    assert (machine.root / "tree.err").read_text().count("cannot write the log: ") == 1
    busy_mounts.unmount(machine.log_dir)
    wait_other_pid(machine, "shop/web.0", kill(machine, "shop/web.0"))
    wait_until(lambda: machine.log().count('Started "shop/web.0"') == 2, machine.describe)
    assert machine.output().count("Starting") == 2, "the first and the last"


def test_a_removal_that_fails_is_tried_again(machine: Machine) -> None:
    """Whatever the error is: an instance with too many unfinished ones would never start again."""
    machine.image("first", {"web": {**SLEEPER, "restart-timeout": 0}})
    machine.processes({"web": WEB})
    clumsy = (
        "loop.REMOVE_AGAIN_S, remove, failures = 0.1, loop.remove, [KeyError, OSError, ValueError] * 2\n"
        "def clumsy(*args, **how):\n    if failures: raise failures.pop()('clumsy')\n    remove(*args, **how)\n"
        "loop.remove = clumsy"
    )
    machine.start(program=changed(machine, clumsy))
    machine.wait_states(web_0="ready")
    for _ in range(5):
        wait_other_pid(machine, "shop/web.0", kill(machine, "shop/web.0"))
    wait_until(lambda: machine.metric("removals") == 0, machine.describe)
    assert machine.log().count("Cannot remove what shop+web.0") == 6


def test_a_master_begins_whatever_is_left_or_lacking(machine: Machine) -> None:
    """Something is mounted in what others have left, and others have all of inotify, which any program of root can."""
    loud = shell("while :; do busybox seq 1 3000; busybox sleep 0.2; done", environ=PATH)
    machine.sandbox("shop", **{"output-size": "64Ki"})
    machine.image("first", {"loud": loud, "web": {**SLEEPER, "restart-process-only": True, "restart-timeout": 0.1}})
    machine.processes({"loud": {**WEB, "config": "/config/loud.yaml"}, "web": WEB})
    for left in ("state/shop+gone.0+1", "containers/shop+cmd.gone.7+1"):
        (machine.run_dir / left / "mounted").mkdir(parents=True)
        mounts.mount("none", machine.run_dir / left / "mounted", "tmpfs")
    gone = Record(name="shop/cmd.gone.7", owner="cmd", config='{"image":"x","config":"/x"}', id="shop+cmd.gone.7+1",
                  boot_id=boot_id(), state="running")  # fmt: skip
    RecordStore(machine.run_dir / "containers").write(gone)
    lacking = "from manor.host.kernel import inotify\ndef none(): raise OSError(24, 'Too many open files')\n"
    machine.start(program=changed(machine, f"{lacking}inotify.Watches = none"))
    machine.wait_states(loud_0="ready", web_0="ready")
    wait_until(lambda: "Cannot remove what shop+cmd.gone.7+1 has left" in machine.log(), machine.describe)
    wait_other_pid(machine, "shop/web.0", kill(machine, "shop/web.0"))
    wait_until(lambda: (machine.log_dir / "output/shop/loud.0.log.1").exists(), machine.describe)
    assert machine.log().count("cannot watch") == 1


# --- errors of our own ------------------------------------------------------------------------------------------------

INJECTED = """
import random
from manor.host.lithos_files import state
from manor.lithos import supervisor
from manor.lithos.instance import health_checks as probes
from manor.lithos.master import file_watcher as keeper
from manor.lithos.transitions import readiness, starting

chance = random.Random(78)

def faulty(owner, name):
    real = getattr(owner, name)
    def wrapped(*args, **kwargs):
        about = " ".join(str(getattr(getattr(one, "record", one), "name", one))[:200] for one in args)
        if ("shop/bad.0" in about or "shop+bad.0" in about) and chance.random() < 0.3:
            raise chance.choice([RuntimeError, OSError, KeyError])("injected into " + name)
        return real(*args, **kwargs)
    setattr(owner, name, wrapped)

for owner, name in (
    (loop, "start"), (loop, "remove"), (loop, "write_line"), (loop, "read_life"), (state.RecordStore, "write"),
    (keeper.FileWatcher, "begin"), (keeper.FileWatcher, "end"), (probes.Prober, "run"), (keeper, "note_time"),
    (supervisor.Supervisor, "_due"), (readiness, "probe_done"), (starting, "launched"),
    (supervisor.Supervisor, "_ended"),
):
    faulty(owner, name)
"""


def test_an_error_in_what_is_done_for_one_instance_stays_there(machine: Machine) -> None:
    probe = {"health": {"exec": ["/bin/busybox", "true"], "interval": 0.2, "timeout": 60}}
    machine.image("first", {"web": {**SLEEPER, **probe, "restart-timeout": 0.1, "kill-timeout": 1}})
    machine.processes({"bad": WEB, "good": {**WEB, "instances": 3}})
    master = machine.start(program=changed(machine, INJECTED))
    good = [f"shop/good.{index}" for index in range(3)]
    wait_until(lambda: all(machine.states().get(name) == "ready" for name in good), machine.describe)
    before = {name: machine.pid(name) for name in good}
    looks, seen = 0, set()

    def seen_enough() -> bool:
        nonlocal looks
        found = machine.instances().get("shop/bad.0")
        if found is not None and found.pid is not None:
            with contextlib.suppress(ProcessLookupError):  # what is published may be older: its writing fails, too
                os.kill(found.pid, signal.SIGKILL)
        seen.add(machine.error("shop/bad.0"))
        looks += 1
        return looks >= 200 and any("injected into" in error for error in seen)

    wait_until(seen_enough, machine.describe)
    assert master.poll() is None
    assert {name: machine.pid(name) for name in good} == before
    wait_other_pid(machine, good[0], kill(machine, good[0]))
