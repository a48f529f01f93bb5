"""A fence stops every container of a volume, and keeps them stopped until the volume comes back."""

import json
import subprocess
import threading
import time

import msgspec
import pytest

from manor.config.errors import ManorError
from manor.host.kernel.files import write_whole
from manor.host.kernel.process import is_alive
from manor.host.lithos_files.master_config import Places
from manor.host.lithos_files.state import RecordStore
from manor.host.volumes.fence import FenceRequest
from manor.host.volumes.stale_writes import CLOCK_SKEW_MS, find_last_write
from manor.lithos.commands.fence import fence_volumes
from manor.lithos.master.stale_watcher import check_stale_copies
from manor.lithos.process_config import read_master
from manor.model.reports import Sandbox
from manor.model.volumes.request import VolumeRequest
from manor.verwalter.render.node_report import _with_stale_copies
from manor.verwalter.volume_files import respond
from tests.lithos.instance.test_own_ids import config, image, run  # noqa: F401 (a fixture)
from tests.lithos.machine import BIN
from tests.waiting import wait_until

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("image")]
KEY = "shop/data"
NAMED = "volumes: {/data: !Volume {name: data}}"


def tell(machine, generation=None, **more):
    """Write what the schedule says: the generation in which the volume is on this node, if it is."""
    machine.write_master(**{"services-file": str(machine.root / "services.json")})
    labels = {} if generation is None else {KEY: {"id": "a", "generation": generation}}
    write_whole(machine.root / "volumes.json", json.dumps({"labels": labels, **more}).encode())


def fence(machine, generation):
    fence_volumes(FenceRequest(generations={KEY: generation}), machine.config)


def reported(machine):
    master = read_master(machine.config).value
    places = Places.of(master, machine.config)
    check_stale_copies(master, places)
    return _with_stale_copies({"shop": Sandbox(volumes=["data"])}, places)["shop"]


def test_services_and_commands_are_gone_when_it_returns_and_no_new_master_starts_them(machine):
    options = {
        "db": f"{NAMED}\nrestart-process-only: true",
        "part": "volumes: {/data: !Volume {name: data, subpath: part}}",
        "other": "volumes: {/data: !Volume {name: other}}",
        "job": NAMED,
    }
    entries = {}
    for name, more in options.items():
        script = f"trap '' TERM; while echo row >> /data/{name}; do sleep 0.05; done"
        (machine.images / f"shop/first/config/{name}.yaml").write_text(config(script, more))
        kind = "Command" if name == "job" else "Daemon"
        entries[name] = {"kind": kind, "image": "first", "config": f"/config/{name}.yaml"}
    machine.processes(entries)
    tell(machine, 5)
    machine.start()
    machine.wait_states(db_0="ready", part_0="ready", other_0="ready")
    data = machine.root / "volumes" / KEY
    with subprocess.Popen([BIN / "lithos_cmd", "--master", machine.config, "shop", "job"]) as job:
        try:
            wait_until((data / "job").exists, "the job's first row")
            db, part, other = (machine.record(f"shop/{name}.0") for name in ("db", "part", "other"))
            fence(machine, 5)
            rows = [(data / name).read_text() for name in ("db", "part/part", "job")]
            assert [is_alive(one.init_pid, one.init_start_time) for one in (db, part, other)] == [False, False, True]
            assert job.wait(60) != 0
        finally:
            job.kill()

    machine.stop()
    machine.start()
    wait_until(lambda: machine.status() and machine.status().master == machine.master.pid, "the new master")
    wait_until(lambda: all("fenced" in machine.error(f"shop/{name}.0") for name in ("db", "part")), machine.describe)
    assert "fenced" in machine.command("job").stderr
    assert [(data / name).read_text() for name in ("db", "part/part", "job")] == rows

    tell(machine, 6)
    machine.wait_states(db_0="ready", part_0="ready", other_0="ready")


@pytest.mark.parametrize(("known", "fenced"), [(5, 7), (7, 5)])  # the node or the cluster has missed a generation
def test_only_a_later_generation_than_both_sides_know_ends_it(machine, known, fenced):
    tell(machine, known)
    run(machine, "echo old > /data/rows", NAMED)
    fence(machine, fenced)
    assert reported(machine).fences == {"data": 7}
    for generation in (None, 7):
        tell(machine, generation)
        with pytest.raises(AssertionError, match="volume `data`: it is fenced"):
            run(machine, "true", NAMED)
    tell(machine, 8)
    assert run(machine, "cat /data/rows", NAMED) == ["old"]


def test_it_keeps_a_volume_from_being_created_and_goes_with_the_copy(machine):
    tell(machine)
    fence(machine, 5)
    with pytest.raises(AssertionError, match="it is fenced"):
        run(machine, "true", NAMED)
    respond(VolumeRequest(operation="remove", volume=KEY), machine.config)
    assert run(machine, "ls /data", NAMED) == []


def test_it_waits_for_a_start_that_began_before_it(machine):
    (machine.images / "shop/first/config/db.yaml").write_text(config("exec sleep 600", NAMED))
    machine.processes({"db": {"kind": "Daemon", "image": "first", "config": "/config/db.yaml"}})
    tell(machine, 5)
    machine.start()
    machine.wait_states(db_0="ready")
    record = wait_until(lambda: machine.record("shop/db.0"))
    machine.kill()
    records = RecordStore(machine.run_dir / "containers")
    records.write(msgspec.structs.replace(record, state="starting", init_pid=None, cgroup=f"{record.cgroup}-empty"))

    def finish_the_start():
        wait_until((machine.root / "processes/.fences" / KEY).exists, "the fence")
        time.sleep(0.3)
        records.write(record)

    launch = threading.Thread(target=finish_the_start)
    launch.start()
    fence(machine, 5)
    launch.join()
    assert not is_alive(record.init_pid, record.init_start_time)


def test_it_fails_while_a_process_outside_all_containers_has_the_volume_mounted(machine):
    tell(machine, 5)
    run(machine, "true", NAMED)
    script = 'mount --bind "$0" "$1" && echo mounted && exec sleep 600'
    words = ["unshare", "--mount", "sh", "-c", script, machine.root / "volumes" / KEY, machine.host_dir]
    with subprocess.Popen(words, stdout=subprocess.PIPE) as stranger:
        try:
            assert stranger.stdout.readline() == b"mounted\n"
            with pytest.raises(ManorError, match=f"in use by process {stranger.pid}"):
                fence(machine, 5)
            assert stranger.poll() is None
        finally:
            stranger.kill()


@pytest.mark.parametrize("change", ["echo row >> rows; touch -d @1 rows", "rm rows", "touch ../../new"])
def test_a_write_to_a_stale_copy_is_reported(machine, change):
    directory = machine.root / "volumes" / KEY / "a/b"
    directory.mkdir(parents=True)
    (directory / "rows").touch()
    (directory / "link").symlink_to(machine.root)
    moment = time.time_ns() // 1_000_000 + 1
    tell(machine, left_at={KEY: moment - CLOCK_SKEW_MS, "blog/data": 0, "shop/never-here": 0})
    time.sleep(0.05)  # file times are coarse
    (machine.root / "elsewhere").touch()
    assert reported(machine).written_copies == []
    subprocess.run(change, shell=True, cwd=directory, check=True)
    assert reported(machine).written_copies == ["data"]
    tell(machine, 8)  # it was promoted
    assert reported(machine).written_copies == []


def test_a_copy_that_cannot_be_read_counts_as_written(tmp_path):
    (tmp_path / "copy").symlink_to("copy")
    now_ms = time.time_ns() // 1_000_000
    assert find_last_write(tmp_path / "copy") > now_ms + CLOCK_SKEW_MS
    assert find_last_write(tmp_path / "missing") == 0
