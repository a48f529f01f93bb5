"""The volumes and backups of an earlier release, in a mixed cluster and after its upgrade."""

import contextlib
import json
import shutil

import pytest

from manor.model.schedule_parts import Schedule
from manor.packaging.deb import build_package
from tests.backup.test_cluster import sftp_repository
from tests.system import releases
from tests.system.test_upgrade_compose import deployed_by, upgrade_without_a_restart
from tests.waiting import NODE_ERRORS, wait_until

pytestmark = [
    pytest.mark.backups,
    pytest.mark.slow,
    pytest.mark.system,
    pytest.mark.timeout(2400),
]


def test_moves_and_restores_work_before_during_and_after_an_upgrade(tmp_path):
    with deployed_by(releases.THIRD, tmp_path) as wiki:
        cluster = wiki.cluster

        def in_db(script):
            return wiki.manor("exec", "db", "sh", "-c", script).strip()

        def operations():
            schedule = json.loads(cluster.file("node1", "/var/lib/verwalter/schedule.json").read_text())["data"]
            return {operation.reason for operation in Schedule(schedule).operations.values()}

        def are_both_ready():
            with contextlib.suppress(ValueError):
                return [node["state"] for node in json.loads(wiki.manor("node", "list", "--json", status=None))] == [
                    "alive"
                ] * 2
            return False

        wiki.old_manor("backup", "enable", *sftp_repository(cluster, "node2", tmp_path), "--drill-schedule=never")
        in_db("echo old > /data/note")
        wiki.old_manor("backup", "now", "wiki/data")
        [first] = json.loads(wiki.manor("backup", "list", "--json"))
        old = first["node"]
        (new,) = set(cluster.names) - {old}

        shutil.copy(build_package(), cluster.file(new, "/root/manor.deb"))
        cluster.run(new, "dpkg", "--install", "/root/manor.deb", timeout_s=600)
        wait_until(are_both_ready, "the reports of both", within_s=180, tolerate=NODE_ERRORS)
        for node in (new, old):
            wiki.manor("volumes", "move", "data", node)
            in_db(f"echo {node} > /data/note")
            wiki.manor("backup", "now", "wiki/data")
        in_db("echo mistake > /data/note")
        wiki.manor("backup", "restore", "wiki/data")
        assert in_db("echo one > /declared/words; busybox cat /data/note") == old
        assert not operations()

        upgrade_without_a_restart(wiki, tmp_path)
        assert "wiki/data" in json.loads(cluster.file(old, "/var/lib/verwalter/volumes.json").read_text())["existing"]
        wiki.manor("volumes", "move", "data", new)
        wiki.manor("backup", "restore", "wiki/data", "--snapshot", first["id"])
        assert in_db("busybox cat /data/note") == "old"
        assert operations() == {f"a move to {new}", "a restore"}
        wiki.old_manor("backup", "restore", "wiki/data")
        assert in_db("busybox cat /data/note") == old
