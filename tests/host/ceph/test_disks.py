"""No device with data is taken."""

import os
import subprocess

import pytest

from manor.host.ceph.config import Disk
from manor.host.ceph.disks import measure_unused
from manor.host.ceph.programs import StorageError
from tests.data.storage.nodes import loop_device

pytestmark = pytest.mark.system

SIZE = 32 << 20


@pytest.fixture
def disk(tmp_path):
    with loop_device(tmp_path / "disk", SIZE) as device:
        yield Disk(device=str(device))


def test_an_empty_device_is_taken_unless_it_is_in_use(disk):
    assert measure_unused(disk) == SIZE
    with open(os.open(disk.device, os.O_RDONLY | os.O_EXCL)), pytest.raises(StorageError, match="mounted or in use"):
        measure_unused(disk)


@pytest.mark.parametrize(
    ("script", "message"),
    [
        ("mkfs.ext4 $0", r"has data \(ext4\)"),
        ("mkswap $0", r"has data \(swap\)"),
        ("mkfs.ext4 $0; wipefs -a $0", "data of an unknown kind"),
        ("echo rows | dd of=$0 bs=1M seek=20 conv=fsync", "data of an unknown kind"),
    ],
)
def test_a_device_with_data_is_refused(disk, script, message):
    subprocess.run(["sh", "-ec", script, disk.device], check=True, capture_output=True)
    with pytest.raises(StorageError, match=message):
        measure_unused(disk)
