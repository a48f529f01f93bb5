"""A start never puts an empty or outdated directory in the place of a volume."""

import json
import shutil
from types import SimpleNamespace

import pytest

from manor.host.kernel import mounts
from manor.host.lithos_files.container import DataVolume
from manor.lithos.instance import volume_guard
from manor.lithos.instance.data_volumes import prepare_volume
from manor.lithos.instance.shipped_volumes import with_shipped_files
from manor.lithos.validation.results import HostPath, PlannedVolume
from tests.lithos.instance.test_own_ids import image, run  # noqa: F401 (a fixture)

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


def test_a_copy_from_before_a_restore_is_not_served_when_its_disk_comes_back(machine):
    tell(machine, labels={"shop/data": {"id": "a", "generation": 1}})
    run(machine, "echo old > /data/rows", NAMED)
    labels = {"shop/data": {"id": "a", "generation": 2}}
    tell(machine, labels=labels, oldest_copies={"shop/data": 2})
    with pytest.raises(AssertionError, match="is from before the volume's last restore"):
        run(machine, "true", NAMED)
    tell(machine, labels=labels)  # it was promoted
    assert run(machine, "cat /data/rows", NAMED) == ["old"]


@pytest.mark.parametrize("options", [{}, {"subpath": "part"}, {"ship": "/data"}])
def test_a_volume_that_is_taken_away_during_a_start_is_not_created_again(tmp_path, options):
    volume = tmp_path / "shop/data"
    volume.mkdir(parents=True)
    (tmp_path / "volumes.json").write_text(json.dumps({"existing": ["shop/data"]}))
    places = SimpleNamespace(volume_fences=tmp_path / "fences", volume_disks=tmp_path / "disks")
    host = SimpleNamespace(config=SimpleNamespace(services_file=tmp_path / "services.json"), places=places)
    instance = SimpleNamespace(name=SimpleNamespace(sandbox="shop"))
    place = HostPath(base=str(volume.parent), beneath="data")
    planned = PlannedVolume(mount_point="/data", volume=DataVolume(name="data", **options), host=place)
    instance.volumes = [volume_guard._require(planned, instance, host)]

    volume.rename(tmp_path / "hidden by a conversion")
    with (
        pytest.raises(FileNotFoundError, match="shop/data"),
        with_shipped_files(instance, tmp_path, tmp_path, tmp_path, print),
    ):
        prepare_volume(instance, instance.volumes[0], None, 0)
    assert not volume.exists()
