"""A volume whose image is damaged or missing is never formatted again, and a backup brings it back."""

import pytest

from tests.data.storage.testbed import WAIT_S, open_testbed
from tests.waiting import NODE_ERRORS, wait_until

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(1800)]

RBD = ("rbd", "--conf=/etc/manor/ceph/ceph.conf")


@pytest.fixture(scope="module")
def bed(tmp_path_factory):
    with open_testbed(tmp_path_factory.mktemp("user")) as bed:
        bed.enable()
        bed.deploy()
        bed.manor("backup", "enable", "/backups/repository")
        yield bed


@pytest.mark.parametrize("damage", [("bench", "--io-type=write", "--io-size=4096", "--io-total=4096"), ("rm",)])
def test_it_is_restored_into_a_new_image(bed, damage):
    address = bed.cluster.address("node1")
    bed.traffic.write(address, "uploads", 60)
    bed.manor("backup", "now")
    (volume,) = bed.storage().volumes
    assert "is intact" in bed.manor("storage", "abandon", "ledger/files", "--yes", status=1)
    for node in bed.cluster.names:
        bed.cluster.run(node, "systemctl", "stop", "manor-storage")
    bed.cluster.run("node1", *RBD, *damage, volume.image)
    for node in bed.cluster.names:
        bed.cluster.run(node, "systemctl", "start", "manor-storage")

    wait_until(
        lambda: not bed.storage().unreachable and bed.storage().volumes[0].is_damaged,
        "damage",
        within_s=WAIT_S,
        tolerate=NODE_ERRORS,
    )
    assert "manor storage abandon" in bed.manor("backup", "restore", "ledger", "--lost", "--yes", status=1)
    assert "confirm it with --yes" in bed.manor("storage", "abandon", "ledger/files", status=1)
    bed.manor("storage", "abandon", "ledger/files", "--yes")
    bed.manor("backup", "restore", "ledger/files", "--lost", "--yes")
    bed.wait_until_healthy()
    assert bed.traffic.lost(address) == []
    assert bed.storage().volumes[0].image != volume.image
    assert (volume.image in bed.cluster.run("node1", *RBD, "ls")) == (damage != ("rm",))
