"""Storage on block devices, the replacement of a disk and of a dead node, and a second cluster as a client."""

import contextlib
import json
import subprocess

import pytest

from tests.data.storage.nodes import loop_device, plug_in
from tests.data.storage.testbed import WAIT_S, StorageBed, open_testbed
from tests.waiting import NODE_ERRORS, wait_until

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(5400)]

ENABLE = ("storage", "enable", "--device=/dev/sdb")


@pytest.fixture(scope="module")
def bed(tmp_path_factory):
    directory = tmp_path_factory.mktemp("user")
    with contextlib.ExitStack() as stack:
        devices = [stack.enter_context(loop_device(directory / "disk", 3 << 30)) for _ in range(5)]
        bed = stack.enter_context(open_testbed(directory, count=4))
        for name in bed.cluster.names:
            plug_in(bed.cluster, name, devices.pop(), "/dev/sdb")
        plug_in(bed.cluster, "node2", devices.pop(), "/dev/sdc")
        yield bed


def test_storage_on_devices_from_its_start_to_its_replacement(bed, tmp_path_factory):
    """Each step needs the state that the one before has left."""
    check_it_takes_no_device_with_data_and_asks_first(bed)
    check_another_cluster_connects_only_with_a_lasting_fence(bed, tmp_path_factory.mktemp("other"))
    check_the_data_survives_on_a_new_disk_and_a_new_node_alone(bed)
    check_a_node_returns_with_a_ceph_cluster_that_was_given_up(bed, tmp_path_factory.mktemp("saved"))


def check_it_takes_no_device_with_data_and_asks_first(bed):
    device = bed.cluster.file("node3", "/dev/sdb")
    subprocess.run(["mkfs.ext4", "-q", device], check=True)
    assert "/dev/sdb has data (ext4)" in bed.manor(*ENABLE, "--yes", status=1)
    subprocess.run(["e2fsck", "-fn", device], check=True, capture_output=True)
    bed.cluster.run("node3", "blkdiscard", "--zeroout", "--force", "/dev/sdb")
    assert "accept this plan with --yes" in bed.manor(*ENABLE, status=1)
    assert not bed.cluster.file("node1", "/etc/manor/ceph").exists()
    bed.manor(*ENABLE, "--yes")
    bed.deploy()


def check_another_cluster_connects_only_with_a_lasting_fence(bed, tmp_path):
    """The guide's commands, with the first three nodes as the existing Ceph cluster."""
    cluster = bed.cluster
    with bed.as_external_ceph("node1"):
        bed.ceph("node1", "osd", "pool", "create", "other", "8")
        rights = ("mon", "profile rbd", "osd", "profile rbd pool=other")
        (tmp_path / "keyring").write_text(bed.ceph("node1", "auth", "get-or-create", "client.other", *rights))
        other = StorageBed(cluster, tmp_path, with_databases=False)
        other.manor("setup", "node4")
        connect = ["storage", "connect", cluster.address("node1"), "--pool=other", "--user=other", "--yes"]
        connect.append(f"--key-file={tmp_path}/keyring")

        bed.ceph("node1", "tell", "mon.*", "config", "set", "mon_osd_blocklist_default_expire", "3600")
        assert "for only 60 minutes" in other.manor(*connect, status=1)
        assert not cluster.file("node4", "/etc/manor/ceph").exists()
        bed.ceph("node1", "tell", "mon.*", "config", "set", "mon_osd_blocklist_default_expire", "315360000")
        other.manor(*connect)
        assert "cannot fail over" in other.deploy()
        other.traffic.write(cluster.address("node4"), "uploads", 60)
        assert other.traffic.lost(cluster.address("node4")) == []
        assert "ledger+files+" in cluster.run("node1", "rbd", "--conf=/etc/manor/ceph/ceph.conf", "ls", "other")
        other.manor("down", "-v", "--yes")
        other.manor("storage", "disable", "--yes")
        other.manor("node", "remove", "node4", "--yes")
    bed.wait_until_healthy()


def damage_copy(bed, node):
    """With read errors in one placement group, which Ceph may not repair by itself, as when they are many."""
    osd = "osd." + bed.cluster.file(node, "/var/lib/manor-ceph/osd.env").read_text().strip().removeprefix("ID=")
    bed.cluster.run(node, "rados", "--conf=/etc/manor/ceph/ceph.conf", "--pool=manor", "put", "bad", "/etc/passwd")
    bed.ceph(node, "tell", "osd.*", "config", "set", "osd_scrub_auto_repair_num_errors", "0")
    bed.ceph(node, "tell", osd, "config", "set", "bluestore_debug_inject_read_err", "true")
    bed.ceph(node, "tell", osd, "injectdataerr", "manor", "bad")
    group = json.loads(bed.ceph(node, "osd", "map", "manor", "bad", "--format=json"))["pgid"]
    scrub = f"from manor.host.ceph import config, pool; pool.Pool(config.read_config()).scrub({group!r})"
    bed.cluster.run(node, "/usr/lib/manor/bin/python3", "-c", scrub)

    def is_damaged():
        return "inconsistent" in json.loads(bed.ceph(node, "tell", group, "query"))["state"]

    wait_until(is_damaged, "the scrub", within_s=WAIT_S, tolerate=NODE_ERRORS)


def check_the_data_survives_on_a_new_disk_and_a_new_node_alone(bed):
    with bed.traffic.running():
        bed.check()
        assert "--rebuild node2" in bed.manor("storage", "enable", "--device=node2:/dev/sdc", "--yes", status=1)
        damage_copy(bed, "node2")
        bed.wait_for_problem("storage_degraded")
        bed.cluster.run("node2", "systemctl", "stop", "manor-ceph-osd")
        bed.wait_for_problem("storage_degraded", nodes=["node2"])
        bed.manor("storage", "enable", "--rebuild=node2", "--device=/dev/sdc", "--yes")
        bed.check()

        bed.cluster.kill_node("node3")
        bed.check()
        bed.manor("node", "forget", "node3")
        bed.manor("setup", "node4")
        assert "node3: its copy is given up" in bed.manor(*ENABLE, "--yes")
        bed.wait_until_healthy()

        bed.cluster.kill_node("node1")
        bed.check()


def check_a_node_returns_with_a_ceph_cluster_that_was_given_up(bed, tmp_path):
    """node3 was forgotten, and still has its copy."""
    cluster = bed.cluster
    cluster.start_node("node1")
    bed.wait_until_healthy()
    holder = bed.holder()
    for node in bed.others(holder):
        cluster.run(node, "systemctl", "kill", "--signal=STOP", "manor-ceph-osd")
    assert "ledger/files" in bed.manor("volumes", "save", "files", tmp_path / "files.tar.gz", status=1)
    assert not list(tmp_path.iterdir())
    bed.wait_for_problem("storage_unavailable", severity="critical")
    bed.manor("storage", "disable", "--abandon-volumes", "--yes")
    with bed.powered_off(holder):
        pass
    bed.manor("down", "-v", "--yes")
    bed.enable()

    cluster.start_node("node3")
    bed.manor("setup", "node3")
    wait_until(lambda: "node3" in bed.storage().unreachable, "its report", within_s=WAIT_S, tolerate=NODE_ERRORS)
    assert cluster.run("node3", "sh", "-c", "systemctl is-enabled manor-storage || true").strip() == "disabled"
    assert "accept this plan with --yes" in bed.manor("storage", "enable", status=1)
    assert cluster.file("node3", "/var/lib/manor-ceph").exists()
    assert "node3: what it has of an earlier Ceph cluster" in bed.manor("storage", "enable", "--yes")
    assert not cluster.file("node3", "/var/lib/manor-ceph").exists()
    bed.deploy()
    bed.manor("volumes", "move", "files", "node3")
    bed.traffic.acknowledged.clear()
    with bed.traffic.running():
        bed.check()
