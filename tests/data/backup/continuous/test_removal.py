"""On a real node, a volume comes back with its last writes before it was deleted, or backups were disabled."""

import json
import re
from datetime import UTC, datetime

import pytest

from manor.config.ports import VERWALTER_PORT
from tests.cli.demo.snapshot import installed_machines
from tests.deploy.compose.deployment import Deployer
from tests.docs.previews import ACCOUNT
from tests.docs.procedures import Computer
from tests.vagga.oci_images import busybox_layer, write_layout
from tests.waiting import NODE_ERRORS, wait_until

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(900)]
COMPOSE = """\
name: shop
services:
  web:
    image: oci:busybox
    command: sh -c 'trap "echo > /media/at-the-stop; exit" TERM; while busybox sleep 1; do :; done'
    volumes: [media:/media]
volumes: { media: }
"""


def test_a_deleted_volume_gets_a_last_increment(tmp_path):
    project = tmp_path / "shop"
    write_layout(project / "busybox", [busybox_layer()])
    (project / "compose.yaml").write_text(COMPOSE)
    with installed_machines(1) as cluster:
        user = Deployer(cluster, tmp_path / "user", None)

        def manor(*words):
            return user.manor(project, *words)

        def has_increments():
            return all(volume["spans"] for volume in json.loads(manor("volumes", "--json")))

        manor("setup", *cluster.names)
        manor("deploy")
        cluster.run("node1", "sh", "-ec", ACCOUNT)
        runner = Computer(cluster, tmp_path / "runner", project)
        runner.environment["MANOR_SSH_COMMAND"] += " -oControlPath=none"
        token = manor("token", "create", "ci", "--role=deployer", "--project=shop", "--delete-volumes")
        runner.environment["VERWALTER_TOKEN"] = token.strip()
        manor("exec", "web", "sh", "-c", "echo > /media/early")
        key_file = tmp_path / "key"
        enabled = manor("backup", "enable", "/var/backups/manor", "--drill-schedule=never")
        key_file.write_text(re.search(r"recovery key: (\w+)", enabled)[1])
        wait_until(has_increments, "the first increment", within_s=300, tolerate=NODE_ERRORS)
        manor("exec", "web", "sh", "-c", "echo > /media/late")
        assert not user.warnings(project, "down", "-v", "--yes")

        manor("backup", "restore", "shop")
        manor("deploy")
        assert manor("exec", "web", "busybox", "ls", "/media").split() == ["at-the-stop", "early", "late"]

        wait_until(has_increments, "the restored volume's backup", within_s=300, tolerate=NODE_ERRORS)
        manor("exec", "web", "sh", "-c", "echo > /media/before-off")
        manor("backup", "disable", "--yes")
        disabled_at = datetime.now(UTC).isoformat()
        manor("exec", "web", "busybox", "mv", "/media/before-off", "/media/while-off")

        # The continuous backup has only just begun again, and the user is not root on the node.
        manor("backup", "enable", "/var/backups/manor", "--key-file", str(key_file))
        assert "warning" not in runner.manor("down", "-v", "--yes", "--cluster", "deploy@node1").stderr
        manor("backup", "restore", "shop")
        manor("deploy")
        assert "while-off" in manor("exec", "web", "busybox", "ls", "/media").split()
        manor("backup", "restore", "shop", "--at", disabled_at, "--yes")
        assert "before-off" in manor("exec", "web", "busybox", "ls", "/media").split()

        # A client that knows nothing of last backups.
        manor("exec", "web", "sh", "-c", "echo > /media/before-the-action")
        manor("down", "--yes")
        agent = cluster.agent("node1", VERWALTER_PORT, token.strip())
        assert agent.send_action({"role": "_cluster", "action": "forget_volume", "volume": "shop/media"})["ok"]
        agent.send("POST", "/v1/delete_volume", {"volume": "shop/media"}, object)
        wait_until(lambda: json.loads(manor("volumes", "--json")) == [], "the deletion", tolerate=NODE_ERRORS)
        manor("backup", "restore", "shop")
        manor("deploy")
        assert "before-the-action" in manor("exec", "web", "busybox", "ls", "/media").split()
