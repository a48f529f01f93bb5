"""What counts as a damaged file system, with the real e2fsck."""

import subprocess

import pytest

from manor.data.storage.file_system_check import ImageDamaged, check_file_system
from manor.host.ceph.programs import StorageError
from manor.model.volumes.damage import Damage

pytestmark = pytest.mark.system


@pytest.fixture
def image(tmp_path):
    path = tmp_path / "image"
    subprocess.run(["mkfs.ext4", "-q", "-b", "4096", path, "16M"], check=True)
    check_file_system(path, force=True)
    return path


def edit(image, request):
    subprocess.run(["debugfs", "-w", "-R", request, image], check=True)


@pytest.mark.parametrize("harm", ["zap_block 0", "zap_block 1", "clri <2>"])
def test_a_lost_superblock_group_table_or_root_is_damage(image, harm):
    edit(image, harm)
    with pytest.raises(ImageDamaged) as raised:
        check_file_system(image, force=True)
    assert raised.value.damage is Damage.FILE_SYSTEM


def test_a_feature_of_a_newer_system_is_no_damage(image):
    edit(image, "feature FEATURE_I30")
    with pytest.raises(StorageError, match="FEATURE_I30") as raised:
        check_file_system(image)
    assert not isinstance(raised.value, ImageDamaged)


def test_an_unreadable_device_is_no_damage(tmp_path):
    with pytest.raises(FileNotFoundError):
        check_file_system(tmp_path / "unmapped")
