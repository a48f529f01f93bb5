"""On real nodes, each node's copy of a global service's volume is backed up, listed and restored."""

import json

import pytest

from tests.cli.demo.snapshot import installed_machines
from tests.data.backup.test_cluster import sftp_repository
from tests.deploy.compose.deployment import Deployer
from tests.vagga.oci_images import busybox_layer, write_layout
from tests.waiting import NODE_ERRORS, wait_until

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(1800)]
COMPOSE = """\
name: shop
services:
  mail:
    image: oci:busybox
    init: true
    command: busybox sleep 99999
    volumes: [spool:/spool, cache:/cache]
    deploy: { mode: global }
volumes:
  spool:
  cache:
    x-manor: { backup: false }
"""
AUTOSCALED = """\
  web:
    image: oci:busybox
    init: true
    command: busybox sleep 99999
    volumes: [/uploads]
    x-manor: { autoscale: 1-2 }
"""


def test_each_nodes_copy_is_backed_up_and_restored(tmp_path):
    project = tmp_path / "shop"
    write_layout(project / "busybox", [busybox_layer()])
    (project / "compose.yaml").write_text(COMPOSE)
    with installed_machines(2) as cluster:
        user = Deployer(cluster, tmp_path / "user", None)

        def manor(*words):
            return user.manor(project, *words)

        def write(text):
            for node in cluster.names:
                manor("exec", "--node", node, "mail", "sh", "-c", f"echo {text}-{node} > /spool/inbox")

        def inboxes():
            return [
                manor("exec", "--node", node, "mail", "busybox", "cat", "/spool/inbox").strip()
                for node in cluster.names
            ]

        manor("setup", *cluster.names)
        manor("deploy")
        write("first")
        enabled = manor("backup", "enable", *sftp_repository(cluster, "node2", tmp_path), "--drill-schedule=never")
        assert "shop/cache@node2: excluded" in enabled and "every other volume is backed up" in enabled
        taken = manor("backup", "now", "shop")
        assert "shop/spool@node1: saved as" in taken and "shop/spool@node2: saved as" in taken
        listed = json.loads(manor("backup", "list", "spool", "--json"))
        assert {(one["volume"], one["node"]) for one in listed} == {
            (f"shop/spool@{node}", node) for node in cluster.names
        }
        assert "restored" in manor("backup", "drill", "shop/spool@node2")
        assert "never" not in next(row for row in manor("volumes").splitlines() if row.startswith("shop/spool@node1"))

        write("mistake")
        manor("backup", "restore", "shop/spool@node2")
        assert inboxes() == ["mistake-node1", "first-node2"]
        manor("backup", "restore", "shop")
        assert inboxes() == ["first-node1", "first-node2"]
        manor("backup", "restore", "shop/spool@node1", "--node", "node2")
        assert inboxes() == ["first-node1", "first-node1"]

        write("last")
        manor("volumes", "save", "spool@node1", "spool.tar.gz")
        manor("down", "-v", "--yes")
        wait_until(lambda: json.loads(manor("volumes", "--json")) == [], "the deletion", tolerate=NODE_ERRORS)
        manor("backup", "restore", "shop")
        manor("deploy")
        assert inboxes() == ["last-node1", "last-node2"]
        manor("volumes", "load", "spool@node2", "spool.tar.gz")
        assert inboxes() == ["last-node1", "last-node1"]

        (project / "compose.yaml").write_text(COMPOSE.replace("volumes:\n", f"{AUTOSCALED}volumes:\n"))
        manor("deploy", "--yes")
        manor("stop", "web")
        done = user.complete(project, "backup", "now", "shop", status=1)
        assert "/uploads of shop/web gets no backup: it is an anonymous volume" in done.stderr
        assert "shop/spool@node1: saved as" in done.stdout
