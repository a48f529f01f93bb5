"""On real nodes, a moment just before a move has the files that were written since the last increment."""

import json

import pytest

from manor.data.backup.history import format_moment
from manor.data.backup.node import now_ms
from tests.cli.demo.snapshot import installed_machines
from tests.data.backup.continuous.test_removal import COMPOSE
from tests.data.backup.test_cluster import sftp_repository
from tests.deploy.compose.deployment import Deployer
from tests.vagga.oci_images import busybox_layer, write_layout
from tests.waiting import NODE_ERRORS, wait_until

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(900)]


def test_an_upload_just_before_a_move_is_restored(tmp_path):
    project = tmp_path / "shop"
    write_layout(project / "busybox", [busybox_layer()])
    (project / "compose.yaml").write_text(COMPOSE)
    with installed_machines(2) as cluster:
        user = Deployer(cluster, tmp_path / "user", None)

        def manor(*words):
            return user.manor(project, *words)

        def volume():
            return json.loads(manor("volumes", "--json"))[0]

        manor("setup", *cluster.names)
        manor("deploy")
        manor("backup", "enable", *sftp_repository(cluster, "node1", tmp_path), "--drill-schedule=never")
        wait_until(lambda: volume()["spans"], "the first increment", within_s=300, tolerate=NODE_ERRORS)
        manor("exec", "web", "sh", "-c", "echo > /media/upload; busybox sleep 0.1")
        moment = format_moment(now_ms())
        [other] = set(cluster.names) - {volume()["node"]}
        manor("volumes", "move", "media", other)
        manor("backup", "restore", "shop", "--at", moment, "--yes")
        assert manor("exec", "web", "busybox", "ls", "/media").split() == ["upload"]
