"""A start never puts an empty or outdated directory in the place of a volume."""

import json
import shutil

import pytest

from manor.kernel import mounts
from manor.kernel.process import boot_id
from tests.lithos.instance.test_own_ids import config, image, run  # noqa: F401 (a fixture)

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("image")]
NAMED = "volumes: {/data: !Volume {name: data}}"


def tell(machine, **own_volumes):
    machine.write_master(**{"services-file": str(machine.root / "services.json")})
    (machine.root / "volumes.json").write_text(json.dumps(own_volumes))


@pytest.mark.parametrize("options", [NAMED, "volumes: {/data: !Volume {name: data, ship: /data}}"])
def test_a_volume_that_has_existed_is_not_created_again_until_it_is_deleted(machine, options):
    tell(machine, existing=["shop/data"])
    with pytest.raises(AssertionError, match="volume `data` is missing"):
        run(machine, "true", options)
    assert not (machine.root / "volumes/shop/data").exists()
    tell(machine, existing=["blog/data"])
    assert run(machine, "ls /data", options) == []


@pytest.mark.parametrize("mount_point", ["volumes", "volumes/shop/data"])
def test_the_old_copy_below_a_missing_disk_is_not_served(machine, mount_point):
    run(machine, "echo old > /data/rows", NAMED)
    shutil.copytree(machine.root / mount_point, machine.root / "disk")
    mounts.bind(machine.root / "disk", machine.root / mount_point)
    try:
        run(machine, "echo new > /data/rows", NAMED)
    finally:
        mounts.unmount(machine.root / mount_point, lazy=True)
    with pytest.raises(AssertionError, match=f"the disk at {machine.root / mount_point} is not mounted"):
        run(machine, "true", NAMED)
    shutil.rmtree(machine.root / "processes/.disks")
    assert run(machine, "cat /data/rows", NAMED) == ["old"]


def test_after_a_boot_a_service_writes_to_a_volume_only_once_the_leader_has_confirmed_it(machine):
    def confirm(**own_volumes):
        (machine.root / "next.json").write_text(json.dumps({"boot_id": boot_id(), **own_volumes}))
        (machine.root / "next.json").rename(machine.root / "volumes.json")

    mounts = {
        "moved": "{name: moved}",
        "kept": "{name: kept}",
        "reader": "{name: moved, read-only: true}",
        "new": "{name: new}",
    }
    for name, options in mounts.items():
        text = config("exec sleep 600", f"volumes: {{/data: !Volume {options}}}")
        (machine.images / f"shop/first/config/{name}.yaml").write_text(text)
    machine.processes({name: {"kind": "Daemon", "image": "first", "config": f"/config/{name}.yaml"} for name in mounts})
    label = {"id": "a", "generation": 1}
    tell(machine, boot_id="an earlier one", labels={"shop/moved": label, "shop/kept": label})
    machine.start()
    machine.wait_states(moved_0="waiting", kept_0="waiting", reader_0="ready", new_0="ready")
    assert machine.error("shop/kept.0") == "waits for the leader to confirm that volume `kept` is still on this node"

    confirm(labels={"shop/kept": label}, handed_over=["shop/moved"])
    machine.wait_states(moved_0="waiting", kept_0="ready", reader_0="ready", new_0="ready")
    assert machine.error("shop/kept.0") == ""


def test_a_copy_from_before_a_restore_is_not_served_when_its_disk_comes_back(machine):
    tell(machine, labels={"shop/data": {"id": "a", "generation": 1}})
    run(machine, "echo old > /data/rows", NAMED)
    labels = {"shop/data": {"id": "a", "generation": 2}}
    tell(machine, labels=labels, oldest_copies={"shop/data": 2})
    with pytest.raises(AssertionError, match="is from before the volume's last restore"):
        run(machine, "true", NAMED)
    tell(machine, labels=labels)  # it was promoted
    assert run(machine, "cat /data/rows", NAMED) == ["old"]
