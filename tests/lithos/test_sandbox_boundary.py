"""The sandbox boundary: containers and their configs cannot affect the host, other containers or the master."""

from __future__ import annotations

import json
import os
import signal
import time
from pathlib import Path
from typing import Any

import pytest

from manor.host.kernel import cgroups
from tests.lithos.machine import SLEEPER, Machine, shell
from tests.waiting import wait_until

PATH = {"PATH": "/bin"}
WEB: dict[str, Any] = {"image": "first", "config": "/config/web.yaml"}
AGAIN: dict[str, Any] = {"environ": PATH, "restart-timeout": 0}


def config(options: dict[str, Any], volumes: str) -> str:
    return json.dumps({**options, "volumes": "V"}).replace('"V"', volumes)


def entries(*names: str, **options: Any) -> dict[str, Any]:
    return {name: {**WEB, "config": f"/config/{name}.yaml", **options} for name in names}


def cpu_s(pid: int) -> float:
    words = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(words[11]) + int(words[12])) / os.sysconf("SC_CLK_TCK")


# --- devices and system files -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("mapped", [False, True])
def test_root_inside_cannot_harm_devices_or_sys(machine: Machine, mapped: bool) -> None:
    maps = [{"inside": 0, "outside": 10_000, "count": 1000}] if mapped else []
    machine.sandbox("shop", **{"uid-map": maps, "gid-map": maps, "allow-users": [0], "default-user": 0})
    script = """
    busybox chmod 0 /dev/null /dev/zero /dev/tty 2> /dev/null && echo changed
    echo 1 2> /dev/null > /sys/kernel/profiling && echo written
    busybox mknod /tmp/sda b 8 0 2> /dev/null && echo made
    echo round
    """
    before = os.stat("/dev/null")
    machine.image("first", {"web": config(shell(script, **AGAIN), "{/tmp: !Tmpfs }")})
    machine.processes({"web": {**WEB, "instances": 8}})
    machine.start()
    wait_until(lambda: machine.said("round") >= 100, machine.describe)
    assert machine.said("changed") == machine.said("written") == machine.said("made") == 0
    after = os.stat("/dev/null")
    assert (after.st_uid, after.st_mode) == (before.st_uid, before.st_mode)
    assert machine.stop() == 0
    assert machine.leftovers() == []


def test_what_leaves_by_files_of_the_kernel_is_closed(machine: Machine) -> None:
    """core_pattern (any process that crashes), release_agent (CVE-2022-0492), modprobe, uevent_helper, /proc/1/root."""
    script = """
    sys=/proc/sys/kernel
    for file in $sys/core_pattern $sys/modprobe /sys/kernel/uevent_helper /proc/sysrq-trigger; do
        echo '|/bin/x' 2> /dev/null > $file && echo "wrote $file"
    done
    busybox find /sys/fs/cgroup -maxdepth 3 -name release_agent 2> /dev/null
    busybox ls /proc/1/root/etc > /dev/null 2>&1 && echo "looked into init"
    busybox cat /proc/1/environ 2> /dev/null | busybox grep -c . && echo "read init"
    for fd in /proc/self/fd/*; do busybox readlink $fd; done | busybox grep '^/' | busybox grep -v '^/proc\\|^/dev/null'
    echo done; exec busybox sleep 1000
    """
    machine.sandbox("shop", **{"allow-users": [0], "default-user": 0})
    machine.image("first", {"web": shell(script, environ=PATH)})
    machine.processes({"web": WEB})
    machine.start()
    wait_until(lambda: machine.said("done"), machine.describe)
    said = [line for line in machine.output().splitlines() if "-----" not in line]
    log = str(machine.log_dir / "output/shop/web.0.log")
    assert [line for line in said if line not in ("done", "0", log)] == [], "only its own log is open"


# --- paths ------------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_volume_that_is_swapped_with_a_link_never_shows_the_host(machine: Machine) -> None:
    """CVE-2021-30465 and its kin: between the look at a path and its use there is somebody else."""
    machine.sandbox("shop", **{"writable-paths": {"/data": str(machine.host_dir)}})
    machine.host_dir.chmod(0o777)
    for target in ("/etc", "/oldroot/etc"):
        (machine.host_dir / target.replace("/", "_")).symlink_to(target)
        directory = machine.host_dir / f"dir{target.replace('/', '_')}"
        (directory / "below").mkdir(parents=True)
        directory.chmod(0o777)
    look = "if [ -e /data/hostname ] || [ -e /data/passwd ]; then echo HOST; else echo fine; fi; echo x > /data/below/x"
    configs: dict[str, Any] = {}
    for name, target in (("one", "_etc"), ("two", "_oldroot_etc")):
        swap = {"executable": "/bin/guest", "arguments": ["swap", f"/data/{target}", f"/data/dir{target}"]}
        configs[f"swap{name}"] = config(swap, "{/data: !Persistent {path: /data}}")
        volumes = f"{{/data: !Persistent {{path: /data/dir{target}}}, /data/below: !Tmpfs }}"
        configs[f"look{name}"] = config(shell(look, **AGAIN), volumes)
    machine.image("first", configs)
    machine.processes(entries(*configs))
    machine.start()

    def tried() -> bool:
        starts = (machine.metric("starts_total") or 0) + (machine.metric("failures_total") or 0)
        return starts >= 200 and machine.said("fine") > 10

    wait_until(tried, machine.describe)
    assert machine.said("HOST") == 0
    assert machine.stop() == 0
    assert not Path("/etc/below").exists()
    assert [path.name for path in machine.host_dir.rglob("x")] == [], "the tmpfs was below it each time"


def test_no_process_starts_in_a_directory_of_the_host(machine: Machine) -> None:
    """CVE-2024-21626: a working directory that leads through a descriptor of the runtime."""
    machine.sandbox("shop", **{"writable-paths": {"/data": str(machine.host_dir)}})
    script = "busybox pwd; busybox ls -d etc/passwd ../etc/passwd ../../etc/passwd; exec busybox sleep 1000"
    names = []
    for fd in range(3, 21):
        names.append(f"plain{fd}")
        machine.image("first", {names[-1]: shell(script, environ=PATH, workdir=f"/proc/self/fd/{fd}")})
    machine.processes(entries(*names))
    checked = machine.check()
    assert checked.returncode == 1 and checked.stderr.count("is in `/proc`") == 18
    place = machine.host_dir / "work"
    place.mkdir()
    linked = config(shell(script, environ=PATH, workdir="/data/work"), "{/data: !Persistent {path: /data}}")
    machine.image("first", {"linked": linked})
    machine.processes(entries("linked"))
    assert machine.check().returncode == 0
    place.rmdir()
    place.symlink_to("/proc/self/fd/7")
    machine.processes(entries(*names, "linked"))
    machine.start()
    wait_until(
        lambda: len(machine.states()) == 19 and all(machine.error(n) for n in machine.states()), machine.describe
    )
    assert "etc/passwd" not in machine.output() and all(one.pid is None for one in machine.instances().values())


def test_an_image_cannot_move_the_places_of_the_system(machine: Machine) -> None:
    """CVE-2019-19921, CVE-2023-27561, CVE-2025-31133: covers that are laid where a link leads."""
    machine.image("first", {"web": config(dict(SLEEPER), "{/mnt: !Tmpfs }")})
    machine.processes({"web": WEB})
    mount_point, proc = machine.images / "first/mnt", machine.images / "first/proc"
    mount_point.mkdir()
    assert machine.check().returncode == 0
    mount_point.rmdir()
    mount_point.symlink_to("dev")
    proc.rmdir()
    proc.symlink_to("/oldroot/tmp")
    (machine.images / "first/oldroot/tmp").mkdir(parents=True)
    machine.start()
    wait_until(lambda: "no directory `/proc`" in machine.error("shop/web.0"), machine.describe)
    assert "mount point `/mnt` does not exist" in machine.error("shop/web.0")


# --- what a container can cost others ---------------------------------------------------------------------------------


def test_a_flood_of_notifications_costs_nobody_else(machine: Machine) -> None:
    probes = {"readiness": {"notify": "systemd"}, "health": {"notify": "systemd", "interval": 60}}
    says = {"executable": "/bin/guest", "arguments": ["notify", "READY=1"], "readiness": {"notify": "systemd"}}
    machine.image("first", {"flood": {"executable": "/bin/guest", "arguments": ["flood"], **probes}, "says": says})
    machine.processes(entries("flood"))
    master = machine.start()
    machine.wait_states(flood_0="ready")

    def hardly_busy() -> bool:
        began, used = time.monotonic(), cpu_s(master.pid)
        time.sleep(3)
        return (cpu_s(master.pid) - used) / (time.monotonic() - began) < 0.05

    wait_until(hardly_busy, "a master that uses under 5 % of a core")
    assert machine.switch(entries("flood", "says")).returncode == 0
    machine.wait_states(flood_0="ready", says_0="ready")
    status, started_at = machine.instances()["shop/says.0"], machine.record("shop/says.0").started_at
    ready_at = machine.record("shop/says.0").ready_at
    assert status.restarts == 0 and ready_at is not None and ready_at - started_at < 30


def test_a_socket_that_never_closes_holds_up_its_sender_only(machine: Machine) -> None:
    """Who receives a descriptor and has no use for it closes it, and waits as long as its sender has set."""
    probes = {"readiness": {"notify": "systemd", "deadline": 3600}}
    machine.image("first", {"linger": {"executable": "/bin/guest", "arguments": ["linger"], **probes}, "web": SLEEPER})
    machine.processes(entries("linger", "web"))
    machine.start()
    wait_until(lambda: machine.said("sent") and machine.states().get("shop/web.0") == "ready", machine.describe)
    before = machine.pid("shop/web.0")
    os.kill(before, signal.SIGKILL)
    wait_until(lambda: machine.instances()["shop/web.0"].pid not in (None, before), machine.describe, within_s=30)
    assert machine.stop() == 0
    assert machine.leftovers() == []


def test_probes_that_hang_delay_their_own_sandbox_only(machine: Machine) -> None:
    def probed(timeout: float, *command: str) -> dict[str, Any]:
        health = {"exec": ["/bin/busybox", *command], "interval": 0.5, "timeout": timeout, "failures": 2}
        return {**SLEEPER, "health": health}

    works = probed(60, "sh", "-c", "echo >> /data/probed")
    machine.image("first", {"hangs": probed(1, "sleep", "1000"), "works": config(works, "{/data: !Persistent {}}")})
    machine.sandbox("other", **{"writable-paths": {"/": str(machine.host_dir)}})
    machine.host_dir.chmod(0o777)
    machine.processes(entries("hangs", instances=20))
    machine.processes(entries("works", instances=4), sandbox="other")
    machine.start()
    names = [f"other/works.{index}" for index in range(4)]
    wait_until(lambda: all(machine.states().get(name) == "ready" for name in names), machine.describe)
    wait_until(lambda: (machine.metric("unhealthy_total", "shop/hangs") or 0) >= 2, machine.describe)
    probed_before = (machine.host_dir / "probed").stat().st_size
    wait_until(
        lambda: (machine.host_dir / "probed").stat().st_size >= probed_before + 8,
        "probes of the other sandbox",
        tolerate=FileNotFoundError,
    )
    assert machine.metric("unhealthy_total", "other/works") == 0
    assert all(machine.instances()[name].restarts == 0 for name in names)


def test_a_fork_bomb_stays_in_its_group(machine: Machine) -> None:
    machine.sandbox("shop", **{"pids-limit": 50})
    machine.sandbox("usual")
    bomb = "bomb() { bomb | bomb & }; bomb 2> /dev/null; while :; do busybox sleep 1; done"
    machine.image("first", {"bomb": shell(bomb, environ=PATH), "web": SLEEPER})
    machine.processes(entries("bomb"))
    machine.processes(entries("web"), sandbox="usual")
    machine.start()
    wait_until(lambda: machine.states() == {"shop/bomb.0": "ready", "usual/web.0": "ready"}, machine.describe)
    groups = cgroups.layout().hierarchy("pids")
    assert groups is not None
    group = groups / machine.cgroup / "shop:bomb.0.scope"
    wait_until(
        lambda: int((group / "pids.events").read_text().split()[1]) > 0, machine.describe, tolerate=FileNotFoundError
    )
    assert (group / "pids.max").read_text() == "52\n"
    assert (group.with_name("usual:web.0.scope") / "pids.max").read_text() == "2050\n", "nobody is without a limit"
    assert machine.stop() == 0
    assert machine.leftovers() == []


# --- hostile files ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "text",
    [
        "web: {image: first, config: /config/web.yaml, instances: 100001}",
        "web: {image: ../../../etc, config: /passwd}",
        "web: {image: first, config: /config/fifo}",
        "web: {image: first, config: /config/device}",
        "web: {image: first, config: /config/etc/passwd}",
        "? [a]\n: {image: first}",
        "a: &a [" + "x," * 1000 + "]\nb: &b [" + "*a," * 1000 + "]\nc: [" + "*b," * 1000 + "]",
        "a: " + "[" * 10_000,
        "web: !!python/object/apply:os.system [true]",
        "\x00\x01\x02",
    ],
)
def test_hostile_processes_files_are_refused_at_once(machine: Machine, text: str) -> None:
    image = machine.image("first", {"web": SLEEPER})
    os.mkfifo(image / "config/fifo")
    (image / "config/device").symlink_to("/dev/zero")
    (image / "config/etc").symlink_to("/etc")
    refused = machine.switch(text)
    assert refused.returncode == 1 and "Traceback" not in refused.stderr, refused.stderr[-2000:]
    assert "refused, nothing was changed" in refused.stderr and "root:" not in refused.stderr
