"""The volumes and backups of an earlier release, after an upgrade."""

import json

import pytest

from manor.model.schedule_parts import Schedule
from tests.data.backup.test_cluster import sftp_repository
from tests.system import releases
from tests.system.test_upgrade_compose import deployed_by, upgrade_without_a_restart

pytestmark = [
    pytest.mark.backups,
    pytest.mark.slow,
    pytest.mark.system,
    pytest.mark.timeout(2400),
]


def test_moves_and_restores_work_after_an_upgrade(tmp_path):
    with deployed_by(releases.THIRD, tmp_path) as wiki:
        cluster = wiki.cluster

        def in_db(script):
            return wiki.manor("exec", "db", "sh", "-c", script).strip()

        def operations():
            schedule = json.loads(cluster.file("node1", "/var/lib/verwalter/schedule.json").read_text())["data"]
            return {operation.reason for operation in Schedule(schedule).operations.values()}

        wiki.old_manor("backup", "enable", *sftp_repository(cluster, "node2", tmp_path), "--drill-schedule=never")
        for note in ("old", "later"):
            wiki.old_manor("exec", "db", "sh", "-c", f"echo {note} > /data/note")
            wiki.old_manor("backup", "now", "wiki/data")

        upgrade_without_a_restart(wiki, tmp_path)
        first, second = sorted(
            json.loads(wiki.manor("backup", "list", "--all", "--json")), key=lambda backup: backup["time"]
        )
        old = first["node"]
        (new,) = set(cluster.names) - {old}
        assert "wiki/data" in json.loads(cluster.file(old, "/var/lib/verwalter/volumes.json").read_text())["existing"]
        wiki.manor("volumes", "move", "data", new)
        wiki.manor("backup", "restore", "wiki/data", "--snapshot", first["id"])
        assert in_db("busybox cat /data/note") == "old"
        assert operations() == {f"a move to {new}", "a restore"}
        wiki.manor("backup", "restore", "wiki/data", "--snapshot", second["id"])
        assert in_db("busybox cat /data/note") == "later"
