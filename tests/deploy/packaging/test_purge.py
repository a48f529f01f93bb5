"""`apt purge manor` on a node that is still in use."""

import os
import subprocess

import pytest

from tests.cli.demo.machines import machines
from tests.deploy.compose.deployment import Deployer
from tests.vagga.oci_images import busybox_layer, write_layout
from tests.waiting import wait_until

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(900)]

COMPOSE = """
name: shop
services:
  web:
    image: oci:busybox
    command: sh -c 'echo rows > /data/table; exec busybox httpd -f'
    ports: ["8001:80"]
    volumes: [data:/data]
volumes: {data: }
"""
KERNEL_STATE = (
    "nft list tables; ip -4 -brief address; ip route; grep lithos /proc/mounts; pgrep 'busybox|nginx|lithos'; true"
)
COPIES = ("/var/lib/verwalter/backups/shop/copy", "/var/lib/verwalter/wal-copies/shop/copy")


def test_a_purge_restores_the_machine_and_keeps_the_data(tmp_path):
    project = tmp_path / "shop"
    project.mkdir()
    (project / "compose.yaml").write_text(COMPOSE)
    write_layout(project / "busybox", [busybox_layer()])
    with machines(1) as cluster:

        def shell(script):
            return cluster.run("node1", "sh", "-c", script)

        before = shell(KERNEL_STATE)
        user = Deployer(cluster, tmp_path, None)
        user.manor(tmp_path, "setup", "node1")
        user.manor(project, "deploy")
        command = [user.program, "run", "web", "sh", "-c", "echo started; exec busybox sleep 600"]
        options = {"cwd": project, "env": os.environ | user.environ, "stdin": subprocess.DEVNULL}
        with subprocess.Popen(command, stdout=subprocess.PIPE, **options) as one_off:
            assert one_off.stdout.readline() == b"started\n"
            for path in COPIES:
                shell(f"install -D /var/lib/manor/volumes/shop/data/table {path}")
            output = shell("apt-get purge --yes manor")
            one_off.wait(60)

        wait_until(lambda: shell(KERNEL_STATE) == before, lambda: shell(KERNEL_STATE), tolerate=OSError)
        assert shell(f"cat /var/lib/manor/volumes/shop/data/table {' '.join(COPIES)}") == "rows\n" * 3
        assert "keeping the data in /var/lib/manor" in output
        assert shell("ls /var/lib/verwalter").split() == ["backups", "wal-copies"]
        assert shell("find /etc -name '*manor*'; systemctl is-enabled nginx; true") == "disabled\n"
