"""Writable layers that outlive their containers, under a real master."""

import contextlib
import itertools
import json
import os
import shutil
import signal
import subprocess
from pathlib import Path

import pytest

from manor.cantal.sources.container_images import Image, measure_writable_layer
from manor.host.kernel import mounts
from manor.host.lithos_files.master_config import Places
from manor.image_delivery.attributes import ATTRIBUTES_FILE
from manor.lithos.instance.kept_layers import KeptLayers
from manor.lithos.process_config import read_master
from manor.lithos.validation.machine_config import read_configured, wanted
from tests.lithos.machine import shell
from tests.waiting import wait_until

pytestmark = pytest.mark.system

MIB = 2**20
SCRIPT = "echo $LITHOS_NAME >> /starts; exec sleep 1000"
OPTIONS = {
    "writable-root": True,
    "writable-root-on-disk": True,
    "hidden-files": ["/config/web.yaml"],
    "restart-timeout": 0,
}


@pytest.fixture(autouse=True)
def images(machine):
    machine.default_sandbox()
    for name in ("first", "second"):
        machine.image(f"shop/{name}", {"web": shell(SCRIPT, **OPTIONS)})


def entry(instances=1, keep=1, image="first"):
    return {"image": image, "config": "/config/web.yaml", "instances": instances, "keep-layers": keep}


def switch(machine, **entries):
    assert machine.switch(entries).returncode == 0
    machine.wait_states(**{f"{name}_{n}": "ready" for name, one in entries.items() for n in range(one["instances"])})


def start(machine, **entries):
    machine.processes(entries)
    machine.start()
    machine.wait_states(**{f"{name}_{n}": "ready" for name, one in entries.items() for n in range(one["instances"])})


def root_of(machine, name):
    return Path(f"/proc/{machine.pid(f'shop/{name}')}/root")


def wait_for_starts(machine, name, *expected):
    """Wait until the instance's file lists exactly these starts."""

    def starts():
        return (root_of(machine, name) / "starts").read_text().replace("shop/", "").split()

    wait_until(lambda: starts() == [*expected], machine.describe, tolerate=(OSError, AssertionError, KeyError))


def layer_files(machine):
    return sorted(machine.root.glob("volumes/shop/.layers/*/*"))


def kept_layers(machine):
    places = Places.of(read_master(machine.config).value, machine.config)
    return KeptLayers(places, wanted(read_configured(places), []))


def wait_until_freed(machine):
    def attached():
        backing = subprocess.run("cat /sys/block/loop*/loop/backing_file", shell=True, capture_output=True, text=True)
        return str(machine.root) in backing.stdout

    wait_until(lambda: not os.listdir(machine.root / "volumes/shop/.layers"), "the layers to be deleted")
    wait_until(lambda: not attached(), "the loop devices to be detached")


def change_sandbox(machine, **options):
    file = machine.root / "default-sandbox.yaml"
    file.write_text(json.dumps(json.loads(file.read_text()) | options))


def test_files_survive_a_crash_a_new_master_and_a_stop_until_the_entry_changes(machine):
    start(machine, web=entry())
    wait_for_starts(machine, "web.0", "web.0")
    own = root_of(machine, "web.0") / "config/web.yaml"
    assert not own.exists()
    own.write_text("mine")
    os.kill(machine.pid("shop/web.0"), signal.SIGKILL)
    wait_for_starts(machine, "web.0", *["web.0"] * 2)

    machine.kill()
    os.kill(machine.pid("shop/web.0"), signal.SIGKILL)
    machine.start()
    wait_for_starts(machine, "web.0", *["web.0"] * 3)

    switch(machine, web=entry(instances=0))
    switch(machine, web=entry())
    wait_for_starts(machine, "web.0", *["web.0"] * 4)
    assert (root_of(machine, "web.0") / "config/web.yaml").read_text() == "mine"

    switch(machine, web=entry(image="second"))
    wait_for_starts(machine, "web.0", "web.0")
    wait_until(lambda: len(layer_files(machine)) == 1, "the old layer to be deleted")
    switch(machine)
    wait_until_freed(machine)


def test_a_power_loss_keeps_synced_files_and_their_owners_under_other_ids(machine):
    script = """
    [ -e /data/rows ] || { echo row > /data/rows; chown 7:8 /data/rows; chmod 640 /etc/motd; sync /data/rows; }
    echo $(stat -c '%u:%g %a' / /data/rows /etc/motd) $(cat /data/rows /etc/motd); touch /data/more; exec sleep 1000
    """
    image = machine.image("shop/first", {"web": shell(script, **OPTIONS)})
    (image / "etc/motd").write_text("hello\n")
    (image / ATTRIBUTES_FILE).write_text("644 5:6 etc/motd\n")
    line = "0:0 755 7:8 644 5:6 640 row hello"
    start(machine, web=entry())
    wait_until(lambda: machine.said(line) == 1, machine.describe)
    (file,) = layer_files(machine)
    subprocess.run(["cp", "--sparse=always", file, machine.root / "at-power-loss"], check=True)
    assert machine.stop() == 0 and machine.leftovers() == []

    shutil.move(machine.root / "at-power-loss", file)
    machine.write_master(**{"id-pool": "1500000000-1500065535"})
    start(machine, web=entry())
    wait_until(lambda: machine.said(line) == 2, machine.describe)
    assert (root_of(machine, "web.0") / "data/rows").stat().st_uid == 1_500_000_007


def test_a_renamed_entry_takes_over_each_layer_once_its_container_has_exited(machine):
    script = "echo $LITHOS_NAME >> /starts; trap '' TERM; until [ -e /leave ]; do sleep 0.05; done; rm /leave"
    machine.image("shop/first", {"web": shell(script, **OPTIONS, **{"kill-timeout": 1000})})
    start(machine, old=entry(2, keep=2))
    for name in ("old.0", "old.1"):
        wait_for_starts(machine, name, name)
    old = [root_of(machine, name) for name in ("old.0", "old.1")]

    assert machine.switch({"old": entry(1, keep=2) | {"first-index": 1}, "new": entry(1, keep=2)}).returncode == 0
    wait_until(lambda: 'layer of "shop/old.0", which is still stopping' in machine.error("shop/new.0"), "a delay")
    (old[0] / "leave").touch()
    wait_for_starts(machine, "new.0", "old.0", "new.0")

    assert machine.switch({"new": entry(2, keep=2)}).returncode == 0
    wait_until(lambda: machine.states().get("shop/old.1") == "stopping", machine.describe)
    (old[1] / "leave").touch()
    wait_for_starts(machine, "new.1", "old.1", "new.1")
    assert [file.name for file in layer_files(machine)] == ["new.0", "new.1"]


def test_surplus_layers_go_also_if_no_master_saw_the_change_but_not_after_a_config_error(machine):
    start(machine, web=entry(2, keep=2))
    switch(machine, web=entry())
    wait_until(lambda: [file.name for file in layer_files(machine)] == ["web.0"], "the second layer to be deleted")
    machine.processes("[")
    machine.signal(signal.SIGHUP)
    machine.restarted(3)
    os.kill(machine.pid("shop/web.0"), signal.SIGKILL)
    wait_for_starts(machine, "web.0", "web.0", "web.0")
    machine.kill()
    start(machine)
    wait_until_freed(machine)


def test_a_missing_processes_file_deletes_no_layer(machine):
    start(machine, web=entry())
    machine.sandbox("shop", **{"volumes-dir": f"{machine.root}/volumes/shop"})
    (machine.root / "processes/shop.yaml").unlink()
    kept_layers(machine).collect("shop")
    assert len(layer_files(machine)) == 1
    machine.processes({})
    kept_layers(machine).collect("shop")
    assert layer_files(machine) == []


@pytest.mark.slow
def test_deleted_files_return_their_space_to_the_node(machine):
    start(machine, web=entry())
    (file,) = layer_files(machine)
    with open(root_of(machine, "web.0") / "big", "wb") as big:
        big.write(b"x" * 40 * MIB)
        os.fsync(big.fileno())
    wait_until(lambda: machine.status().layers["shop/web.0"].bytes > 40 * MIB, "the size", tolerate=KeyError)
    device = root_of(machine, "web.0").stat().st_dev
    image = Image("overlay", f"{os.major(device)}:{os.minor(device)}")
    usage = measure_writable_layer(Path("/proc"), image, [os.getpid(), machine.pid("shop/web.0")])
    assert 40 * MIB <= (usage.f_blocks - usage.f_bfree) * usage.f_frsize < 41 * MIB
    (root_of(machine, "web.0") / "big").unlink()
    wait_until(lambda: file.stat().st_blocks * 512 < 10 * MIB, "the file to shrink")


def test_a_changed_limit_binds_at_the_next_start(machine):
    def restart_with(size):
        change_sandbox(machine, **{"writable-root-size": "1Mi", "writable-root-disk-size": size})
        assert machine.stop() == 0
        machine.start()

    def size_mib():
        usage = os.statvfs(root_of(machine, "web.0"))
        return usage.f_blocks * usage.f_frsize / MIB

    change_sandbox(machine, **{"writable-root-size": "1Mi", "writable-root-disk-size": "32Mi"})
    start(machine, web=entry())
    wait_for_starts(machine, "web.0", "web.0")
    restart_with("256Mi")
    wait_for_starts(machine, "web.0", *["web.0"] * 2)
    assert 200 < size_mib() < 256
    (root_of(machine, "web.0") / "big").write_bytes(b"x" * 20 * MIB)
    restart_with("16Mi")
    wait_until(lambda: "`writable-root-disk-size`" in machine.error("shop/web.0"), machine.describe)
    restart_with("64Mi")
    wait_for_starts(machine, "web.0", *["web.0"] * 3)
    assert 40 < size_mib() < 64 and (root_of(machine, "web.0") / "big").stat().st_size == 20 * MIB


def test_without_keep_layers_each_start_is_fresh(machine):
    start(machine, web=entry(keep=0))
    wait_for_starts(machine, "web.0", "web.0")
    os.kill(machine.pid("shop/web.0"), signal.SIGKILL)
    wait_until(lambda: machine.instances()["shop/web.0"].restarts == 1, machine.describe)
    wait_for_starts(machine, "web.0", "web.0")
    assert layer_files(machine) == []


def test_a_layer_that_has_filled_its_disk_is_repaired_by_a_restart_and_freed_by_its_removal(machine):
    disk = machine.root / "volumes"
    disk.mkdir()
    mounts.mount("small", disk, "tmpfs", 0, "size=48m")
    start(machine, web=entry())
    wait_for_starts(machine, "web.0", "web.0")
    subprocess.run(["sync", "--file-system", root_of(machine, "web.0")], check=True)
    (disk / "filler").write_bytes(b"x" * 30 * MIB)
    with pytest.raises(OSError), open(root_of(machine, "web.0") / "big", "wb") as big:
        big.write(b"x" * 30 * MIB)
        os.fsync(big.fileno())
    with contextlib.suppress(OSError):
        (root_of(machine, "web.0") / "other").mkdir()
    subprocess.run(["sync", "--file-system", root_of(machine, "web.0")], check=False)
    (disk / "filler").unlink()
    os.kill(machine.pid("shop/web.0"), signal.SIGKILL)
    wait_for_starts(machine, "web.0", "web.0", "web.0")
    switch(machine)
    wait_until_freed(machine)
    assert shutil.disk_usage(disk).used < MIB


def test_a_layer_that_cannot_be_stored_still_survives_a_crash(machine):
    disk = machine.root / "volumes"
    disk.mkdir()
    mounts.mount("full", disk, "tmpfs", 0, "size=4k")
    start(machine, web=entry())
    wait_for_starts(machine, "web.0", "web.0")
    os.kill(machine.pid("shop/web.0"), signal.SIGKILL)
    wait_for_starts(machine, "web.0", "web.0", "web.0")
    assert "is in memory" in machine.log()
    assert kept_layers(machine).measure()["shop/web.0"].is_in_memory


WRITES = {
    "added": "echo new > /note",
    "changed": "echo more >> /config/second.yaml",
    "deleted": "rm /config/second.yaml",
    "replaced": "cd / && rmdir /work && echo new > /note",
}


@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
def test_a_layer_is_unwritten_until_the_service_changes_a_file(machine, write):
    def is_unwritten():
        return kept_layers(machine).measure()["shop/web.0"].is_unwritten

    def crash():
        pid = machine.pid("shop/web.0")
        os.kill(pid, signal.SIGKILL)
        wait_until(lambda: not Path(f"/proc/{pid}").exists())
        machine.wait_states(web_0="ready")

    script = f"trap '{write} && echo wrote' USR1; echo up; while :; do sleep 0.05; done"
    machine.image("shop/idle", dict.fromkeys(("web", "second"), shell(script, workdir="/work", **OPTIONS)))
    start(machine, web=entry(image="idle"))
    wait_until(lambda: machine.said("up"), machine.describe)  # a signal before the trap would be lost
    assert is_unwritten()
    os.kill(machine.pid("shop/web.0"), signal.SIGUSR1)
    wait_until(lambda: machine.said("wrote"), machine.describe)
    assert not is_unwritten()
    crash()
    assert not is_unwritten()


def test_a_layer_stays_unwritten_after_a_temporary_file_and_a_restart_of_lithos(machine):
    script = "echo soon gone > /config/pid && rm /config/pid && echo up; exec sleep 1000"
    machine.image("shop/idle", {"web": shell(script, **OPTIONS)})
    for starts in (1, 2):
        start(machine, web=entry(image="idle"))
        wait_until(lambda starts=starts: machine.said("up") == starts, machine.describe)
        assert kept_layers(machine).measure()["shop/web.0"].is_unwritten
        assert machine.stop() == 0


def test_a_full_layer_is_mounted_again_so_that_its_files_can_be_deleted(machine):
    change_sandbox(machine, **{"writable-root-size": "1Mi", "writable-root-disk-size": "16Mi"})
    start(machine, web=entry())
    wait_for_starts(machine, "web.0", "web.0")
    with pytest.raises(OSError, match="No space"):
        for number in itertools.count():
            (root_of(machine, "web.0") / f"data/{number}").write_bytes(b"x" * (MIB if number < 8 else 4096))
    assert machine.stop() == 0
    machine.write_master(**{"id-pool": "1500000000-1500065535"})
    start(machine, web=entry())
    wait_for_starts(machine, "web.0", "web.0", "web.0")
    shutil.rmtree(root_of(machine, "web.0") / "data")


def test_a_layer_whose_file_was_deleted_by_hand_is_released(machine):
    start(machine, web=entry())
    switch(machine, web=entry(instances=0))
    shutil.rmtree(layer_files(machine)[0].parent)
    machine.kill()
    machine.start()
    wait_until_freed(machine)


@pytest.mark.parametrize("change", ["echo stale > /.manor/mounts/0/page", "chown -R 5 /.manor", "rm -r /.manor"])
def test_another_image_with_the_same_key_gets_the_layer_and_shows_its_own_mounted_files(machine, change):
    script = f"[ -e /starts ] || {change}; {SCRIPT}"
    for name in ("first", "second"):
        mounted = machine.image(f"shop/{name}", {"web": shell(script, **OPTIONS)}) / ".manor/mounts/0"
        mounted.mkdir(parents=True)
        (mounted / "page").write_text(name)
    start(machine, old=entry())
    wait_for_starts(machine, "old.0", "old.0")
    switch(machine, new=entry(image="second") | {"layer-key": "first"})
    wait_for_starts(machine, "new.0", "old.0", "new.0")
    assert (root_of(machine, "new.0") / ".manor/mounts/0/page").read_text() == "second"
