"""Supervision goes on with full and read-only disks, and everything recovers without a restart."""

import contextlib
import os
import signal

import pytest

from manor.host.kernel import mounts
from manor.host.lithos_files.sandbox import SandboxConfig
from manor.lithos.instance.log_rotation import note_time, rotate_open
from tests.lithos.machine import BIN, SLEEPER, shell
from tests.lithos.master.test_crash_recovery import WEB, kill, wait_other_pid
from tests.waiting import wait_until

TICKER = shell("while :; do echo tick; /bin/busybox sleep 0.1; done", **{"restart-timeout": 0})
NAME = "shop/web.0"


def fill(path):
    with contextlib.suppress(OSError), open(path, "ab", buffering=0) as file:
        while file.write(b"x" * 4096):
            pass


def remount(path, flags=0, options=""):
    mounts.mount("none", path, "none", mounts.MS_REMOUNT | flags, options)


@pytest.fixture
def disk(machine):
    mounts.mount("disk", machine.log_dir, "tmpfs", 0, "size=1m,nr_inodes=100")
    return machine.log_dir


@pytest.mark.parametrize("fault", ["no blocks", "no inodes", "read-only"])
def test_start_reload_and_restart_on_a_faulty_disk_and_logging_resumes(machine, disk, fault):
    machine.log_dir = disk / "log"
    machine.write_master(**{"state-dir": str(disk / "state")})
    machine.image("first", {"web": TICKER})
    machine.processes({"web": WEB})
    fill(disk / "filler")
    remount(disk, mounts.MS_RDONLY * (fault == "read-only"), "nr_inodes=2" * (fault == "no inodes"))
    machine.start(program=["sh", "-c", 'exec "$@" 2>/dev/full', "sh", BIN / "lithos_tree", "--log-stderr"])
    machine.wait_states(web_0="ready")
    pid = wait_other_pid(machine, NAME, kill(machine, NAME))
    machine.signal(signal.SIGHUP)
    machine.restarted(2)

    remount(disk, options="size=2m,nr_inodes=100")
    wait_until(lambda: machine.said("tick"), machine.describe)
    assert machine.pid(NAME) == pid
    assert ("is missing: the log could not be opened" in machine.output()) == (fault != "no blocks")
    pid = wait_other_pid(machine, NAME, kill(machine, NAME))
    assert f'Started "{NAME}" (pid {pid})' in machine.log()


def test_containers_restart_in_a_full_runtime_directory(machine):
    remount(machine.run_dir, options="size=8m")
    machine.image("first", {"web": TICKER})
    machine.processes({"web": WEB})
    machine.start()
    machine.wait_states(web_0="ready")
    reserve = machine.run_dir / "reserve"
    size = reserve.stat().st_size
    for _ in range(2):
        fill(machine.run_dir / "filler")
        wait_other_pid(machine, NAME, kill(machine, NAME))
    (machine.run_dir / "filler").unlink()
    wait_other_pid(machine, NAME, kill(machine, NAME))
    assert reserve.stat().st_size == size
    assert machine.stop() == 0 and machine.leftovers() == []


def test_a_record_that_cannot_be_written_is_written_later(machine):
    probe = {"exec": ["/bin/busybox", "test", "-e", "/data/up"], "interval": 0.1}
    image = machine.image("first", {"web": {**SLEEPER, "readiness": probe}})
    machine.processes({"web": WEB})
    machine.start()
    wait_until(lambda: machine.error(NAME), machine.describe)
    records = machine.run_dir / "containers"
    mounts.bind(records, records, read_only=True)
    (image / "data/up").touch()
    machine.wait_states(web_0="ready")
    assert machine.record(NAME).ready_at is None
    mounts.unmount(records, lazy=True)
    wait_until(lambda: machine.record(NAME).ready_at, machine.describe)


@pytest.mark.parametrize("oldest_bytes", [0, 800_000])
def test_a_log_that_has_filled_its_disk_is_rotated(disk, oldest_bytes):
    log = disk / "web.0.log"
    (disk / "web.0.log.1").write_bytes(b"o" * oldest_bytes)
    fill(log)
    assert rotate_open(log, SandboxConfig(output_size=100_000, output_count=1), lambda: True, lambda: None)
    assert log.stat().st_size == 0
    assert (disk / "web.0.log.1").read_bytes().endswith(b"x" * 100_000)


def test_no_partial_timestamp_is_left(disk):
    before = b"\n" * (os.sysconf("SC_PAGE_SIZE") - 3)
    (disk / "web.0.times").write_bytes(before)
    fill(disk / "web.0.log")
    with pytest.raises(OSError, match="No space"):
        note_time(disk / "web.0.log")
    assert (disk / "web.0.times").read_bytes() == before
