"""What an operator does with a replicated volume, in order, on one cluster whose ledger is being written to."""

import json
import re
import shutil
import subprocess
import sys
from functools import partial

import pytest

from manor.host.volumes.attached import attached_path
from manor.model.schedule_parts import Schedule
from tests.cli.demo.machines import rebooting
from tests.data.storage.testbed import SMALL, WAIT_S
from tests.data.storage.traffic import request
from tests.waiting import NODE_ERRORS, wait_until

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(1800)]


@pytest.fixture
def bed(deployed):
    with deployed.traffic.running():
        deployed.check()
        yield deployed
        deployed.check()


def uploads(bed):
    return set(request(bed.cluster.address("node1"), "GET", "/uploads", 60))


def test_enabling_again_and_restarting_the_agent_restart_no_container(bed):
    node = bed.holder()
    before = bed.runs_app(node)
    assert "is ready" in bed.manor("storage", "enable")
    bed.cluster.run(node, "systemctl", "restart", "manor-storage")
    bed.check()
    assert bed.runs_app(node) == before != []


def test_containers_and_outsiders_reach_no_port_of_ceph(bed):
    addresses = list(map(bed.cluster.address, bed.cluster.names))
    targets = [(address, port) for address in addresses for port in (3300, 6800)]
    count = f"import socket; print(sum(socket.socket().connect_ex(target) == 0 for target in {targets}))"
    assert int(bed.cluster.run("node1", "python3", "-c", count)) == len(targets)
    assert int(bed.manor("exec", "app", "python", "-c", count)) == 0
    assert int(bed.cluster.run("node1", "setpriv", "--reuid=100000", "python3", "-c", count)) == 0
    assert int(subprocess.check_output([sys.executable, "-c", count])) == 0
    assert bed.cluster.file("node1", "/etc/manor/ceph/keyring").stat().st_mode & 0o077 == 0


def test_it_moves_and_drains_without_a_copy(bed):
    target = bed.others(bed.holder())[0]
    bed.manor("volumes", "move", "files", target)
    assert bed.runs_app(target)
    assert f"{target} is drained" in bed.manor("node", "drain", target)
    assert bed.holder() != target and bed.runs_app(bed.holder())
    bed.manor("node", "activate", target)


def test_it_warns_when_nearly_full_and_grows_only_within_the_pool(bed):
    bed.manor("exec", "app", "python", "-c", "import os; os.posix_fallocate(os.open('/data/big', 66), 0, 200 << 20)")
    assert "ledger/files is at least" in bed.wait_for_problem("storage_full")["message"]
    assert "the pool has" in bed.deploy(SMALL | {"size": "2g"}, status=1)
    assert "cannot shrink" in bed.deploy(SMALL | {"size": "128m"}, status=1)
    assert "is replicated (512.0 MiB)" in bed.deploy(SMALL | {"size": "512m"})
    total = bed.manor("exec", "app", "python", "-c", "import shutil; print(shutil.disk_usage('/data').total >> 20)")
    assert 400 < int(total) <= 512
    bed.manor("exec", "app", "rm", "/data/big")


def test_backups_drills_restores_saves_and_loads(deployed, tmp_path):
    bed = deployed
    bed.manor("backup", "enable", "/backups/repository")
    bed.manor("backup", "now")
    assert "restored" in bed.manor("backup", "drill")
    backed_up = uploads(bed)
    bed.traffic.write(bed.cluster.address("node1"), "uploads", 60)
    latest = uploads(bed)
    bed.manor("volumes", "save", "files", tmp_path / "files.tar.gz")
    bed.manor("volumes", "move", "files", bed.others(bed.holder())[0])

    bed.manor("backup", "restore", "ledger", "--yes")
    assert uploads(bed) == backed_up != latest
    bed.manor("volumes", "load", "--yes", "files", tmp_path / "files.tar.gz")
    assert uploads(bed) == latest
    node = bed.holder()
    kept = bed.cluster.run(node, "sh", "-c", f"ls -d {attached_path('ledger/files').parent}/.replaced/*").split()
    bed.manor("volumes", "move", "files", bed.others(node)[0])
    for directory, expected in zip(reversed(kept), (backed_up, latest), strict=True):
        bed.manor("volumes", "load", "--yes", "files", f"{node}:{directory}")
        assert uploads(bed) == expected
    subprocess.run("truncate -s 600M zeros && tar -czf files.tar.gz zeros", shell=True, cwd=tmp_path, check=True)
    assert "with a larger `size`" in bed.manor("volumes", "load", "--yes", "files", tmp_path / "files.tar.gz", status=1)
    assert json.loads(bed.manor("volumes", "--json"))[0]["replicated"]


def test_no_command_takes_down_a_second_copy(bed):
    assert "has a copy of the replicated volumes" in bed.manor("node", "remove", "node2", "--yes", status=1)
    bed.cluster.run("node1", "systemctl", "stop", "manor-ceph-osd")
    bed.wait_for_problem("storage_degraded", nodes=["node1"])
    assert "the copy on node1 is missing" in bed.manor("node", "reboot", "node2", "--yes", "--force", status=1)
    rebuild = ("storage", "enable", "--file=2g", "--yes", "--rebuild=node2")
    assert "the copy on node1 is missing" in bed.manor(*rebuild, status=1)
    assert "still replicated" in bed.manor("storage", "disable", "--yes", "--abandon-volumes", status=1)
    bed.cluster.run("node1", "systemctl", "start", "manor-ceph-osd")
    bed.wait_until_healthy()


def test_a_rolling_reboot(bed):
    with rebooting(bed.cluster):
        assert bed.manor("node", "reboot", "--all", "--yes").count("rebooted, tested and active") == 3


def test_it_stays_replicated_without_the_line_and_converts_both_ways(bed):
    bed.deploy(None)
    (volume,) = bed.storage().volumes
    bed.deploy({"replicated": False})
    bed.check()
    assert bed.cluster.file(volume.node, "/var/lib/manor/volumes/ledger/files/ledger.db").exists()
    assert (bed.storage().volumes, list(bed.storage().unused_images)) == ([], [volume.image])

    bed.manor("exec", "app", "busybox", "dd", "if=/dev/urandom", "of=/data/big", "bs=1M", "count=120")
    assert "do not fit" in bed.deploy(SMALL | {"size": "128m"}, status=1)
    bed.check()
    bed.manor("exec", "app", "rm", "/data/big")
    bed.deploy()
    assert "is not an unused image" in bed.manor("storage", "remove", bed.storage().volumes[0].image, "--yes", status=1)
    bed.manor("storage", "remove", volume.image, "--yes")
    assert bed.storage().unused_images == {}


def test_a_load_can_be_undone_after_the_volume_has_left_its_image(deployed, tmp_path):
    bed = deployed
    bed.manor("volumes", "save", "files", tmp_path / "files.tar.gz")
    bed.traffic.write(bed.cluster.address("node1"), "uploads", 60)
    latest = uploads(bed)
    bed.manor("volumes", "load", "--yes", "files", tmp_path / "files.tar.gz")
    operations = Schedule(bed.agent().get("/v1/schedule")["data"]).operations.values()
    kept = max(operations, key=lambda operation: operation.phase_ts).kept["ledger/files"]
    undo = ("volumes", "load", "--yes", "files", f"{bed.holder()}:{kept}")
    bed.deploy({"replicated": False})
    bed.manor("storage", "remove", *bed.storage().unused_images, "--yes")
    assert uploads(bed) != latest
    bed.manor(*undo)
    assert uploads(bed) == latest
    bed.deploy()


@pytest.mark.parametrize("is_holder", [False, True])
def test_a_stale_copy_is_listed_and_can_be_loaded_or_deleted(deployed, tmp_path, is_holder):
    bed = deployed
    node = bed.holder() if is_holder else bed.others(bed.holder())[0]
    bed.manor("volumes", "save", "files", tmp_path / "files.tar.gz")
    stale = bed.cluster.file(node, "/var/lib/manor/volumes/ledger/files")
    stale.mkdir(parents=True)
    subprocess.run(["tar", "-C", stale, "-xpf", tmp_path / "files.tar.gz"], check=True)
    (stale / "precious").write_text("only here")
    wait_until(lambda: f"{node} (stale)" in bed.manor("volumes"), "its report", within_s=WAIT_S, tolerate=NODE_ERRORS)

    refusal = bed.manor("volumes", "promote", "files", node, "--yes", status=1)
    bed.manor(*re.search("`manor (.*)`", refusal)[1].split())
    bed.manor("volumes", "remove", "files", "--node", node, "--yes")
    assert not stale.exists() and "(stale)" not in bed.manor("volumes")
    assert bed.manor("exec", "app", "cat", "/data/precious") == "only here"
    bed.manor("exec", "app", "rm", "/data/precious")


def test_it_moves_with_a_directory_that_the_service_has_written_to(deployed, tmp_path):
    project = tmp_path / "site"
    (project / "pages").mkdir(parents=True)
    (project / "pages/index.html").write_text("shipped")
    shutil.copytree(deployed.project / "images", project / "images")
    app = {"image": "oci:images/app", "command": "busybox sleep 9999", "init": True}
    services = {"app": app | {"volumes": ["data:/data", "./pages:/pages"]}}
    (project / "compose.yaml").write_text(json.dumps({"services": services, "volumes": {"data": {"x-manor": SMALL}}}))
    manor = partial(deployed.user.manor, project)
    manor("deploy")
    manor("exec", "app", "busybox", "cp", "/pages/index.html", "/pages/upload")
    deployed.wait_for_problem("no_failover", subject="site/data")
    target = deployed.others(deployed.holder("site/data"))[0]
    manor("volumes", "move", "data", target)
    assert deployed.holder("site/data") == target
    assert manor("exec", "app", "busybox", "cat", "/pages/upload") == "shipped"

    manor("backup", "enable", "/backups/repository")
    manor("backup", "now", "site")
    with deployed.powered_off(target):
        wait_until(lambda: "(dead)" in manor("volumes"), "its loss", within_s=WAIT_S, tolerate=NODE_ERRORS)
        manor("backup", "restore", "site", "--lost", "--yes")
        assert manor("exec", "app", "busybox", "cat", "/pages/upload") == "shipped"
    wait_until(lambda: "(stale)" in manor("volumes"), "its return", within_s=WAIT_S, tolerate=NODE_ERRORS)
    manor("down", "-v", "--yes")
    deployed.wait_until_healthy()


def test_a_rollback_waits_for_the_conversion_that_it_causes(bed):
    bed.deploy({"replicated": False})
    assert "ledger/files is replicated" in bed.manor("rollback")
    assert [volume.pending for volume in bed.storage().volumes] == [""]


def test_a_deleted_volume_frees_its_image_and_its_successor_is_empty(deployed):
    stale = deployed.cluster.file(deployed.others(deployed.holder())[0], "/var/lib/manor/volumes/ledger/files")
    stale.mkdir(parents=True)
    wait_until(lambda: "(stale)" in deployed.manor("volumes"), "its report", within_s=WAIT_S, tolerate=NODE_ERRORS)
    deployed.manor("down", "-v", "--yes")
    assert not stale.exists()
    assert deployed.cluster.run("node1", "rbd", "--conf=/etc/manor/ceph/ceph.conf", "ls") == ""
    assert deployed.storage().unused_images == {}
    leftover = "ledger+files+00000000"
    deployed.cluster.run("node1", "rbd", "--conf=/etc/manor/ceph/ceph.conf", "create", "--size=8M", leftover)
    wait_until(lambda: deployed.storage().unused_images, "its report", within_s=WAIT_S, tolerate=NODE_ERRORS)
    assert f"manor storage remove {leftover}" in deployed.deploy(status=1)
    deployed.manor("storage", "remove", leftover, "--yes")
    deployed.deploy()
    assert uploads(deployed) == set()


def wait_for_node(bed, name, state):
    def states():
        return {node["name"]: node["state"] for node in json.loads(bed.manor("node", "list", "--json"))}

    wait_until(lambda: states()[name] == state, f"{name} is {state}", within_s=WAIT_S, tolerate=NODE_ERRORS)


def test_a_backup_brings_it_back_after_the_loss_of_ceph(deployed):
    bed = deployed
    bed.traffic.write(bed.cluster.address("node1"), "uploads", 60)
    expected = uploads(bed)
    bed.manor("backup", "enable", "/backups/repository")
    bed.manor("backup", "now")
    holder = bed.holder()
    for node in ("node1", "node2"):
        bed.cluster.run(node, "sh", "-c", "systemctl stop manor-ceph-osd manor-ceph-mon; rm -r /var/lib/manor-ceph")
    bed.wait_for_problem("storage_unavailable", severity="critical")
    assert "fewer than two would be left" in bed.manor("storage", "enable", "--file=2g", "--yes", status=1)

    bed.manor("storage", "disable", "--abandon-volumes", "--yes")
    assert not any(map(bed.runs_app, bed.cluster.names))
    with bed.powered_off(holder):  # as the command advises
        wait_for_node(bed, holder, "dead")
    wait_for_node(bed, holder, "alive")
    bed.manor("backup", "restore", "ledger", "--lost", "--at=now", "--yes")  # the deleted one has backups too
    assert uploads(bed) == expected
    bed.enable()
    bed.wait_until_healthy()
    assert wait_until(lambda: uploads(bed), "the service", within_s=WAIT_S, tolerate=NODE_ERRORS) == expected
    assert bed.storage().volumes[0].image
