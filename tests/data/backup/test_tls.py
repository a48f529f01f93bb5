"""The nodes themselves move and restore volumes, all or none, when verwalter uses TLS."""

import os
import subprocess

import pytest

from tests.cli.demo.machines import machines
from tests.data.backup.test_cluster import sftp_repository
from tests.deploy.compose.deployment import Deployer
from tests.deploy.compose.stand_in_images import write_python
from tests.waiting import NODE_ERRORS, wait_until

pytestmark = [
    pytest.mark.system,
    pytest.mark.slow,
    pytest.mark.timeout(1200),
    pytest.mark.backups,
]

COMPOSE = """\
services:
  app:
    image: oci:image
    command: [python, -c, "import time; time.sleep(9999)"]
    stop_grace_period: 1s
    volumes: [a:/a, b:/b]
volumes: { a: , b: }
"""
NEW_CERTIFICATE = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=test -keyout -"
ENABLE_TLS = """
cd /etc/verwalter
echo "$1" > /etc/node.pem
echo 'tls: {cert: /etc/node.pem, key: /etc/node.pem, ca: /etc/node.pem}' >> verwalter.yaml
systemctl restart verwalter
"""


def test_a_restore_of_two_volumes_outlives_its_client(tmp_path):
    project = tmp_path / "shop"
    write_python(project / "image")
    (project / "compose.yaml").write_text(COMPOSE)
    pem = subprocess.run(NEW_CERTIFICATE.split(), check=True, capture_output=True, text=True).stdout
    with machines(2) as cluster:
        first, second = cluster.names
        user = Deployer(cluster, tmp_path / "user", None)

        def shell(script, status=0):
            return user.manor(project, "exec", "app", "sh", "-ec", script, status=status)

        def is_staged():
            return any(cluster.file(first, "/var/lib/manor/volumes/shop/.incoming").glob("*/complete"))

        user.manor(project, "setup", first)
        user.manor(project, "deploy")
        user.manor(project, "setup", second)
        for node in cluster.names:
            cluster.run(node, "sh", "-ec", ENABLE_TLS, "sh", pem)
        user.manor(project, "backup", "enable", *sftp_repository(cluster, first, tmp_path), "--drill-schedule=never")
        shell("echo saved | tee /a/file /b/file")
        user.manor(project, "backup", "now")
        shell("echo spoilt | tee /a/file /b/file")

        command = [user.program, "backup", "restore", "shop"]
        with subprocess.Popen(command, env=os.environ | user.environ, stdin=subprocess.DEVNULL) as client:
            try:
                wait_until(
                    lambda: client.poll() is not None or is_staged(),
                    "the first download",
                    within_s=300,
                    tolerate=NODE_ERRORS,
                )
            finally:
                client.kill()
        assert client.returncode < 0
        wait_until(
            lambda: shell("cat /a/file /b/file", None) == "saved\nsaved\n",
            "both volumes",
            within_s=300,
            tolerate=NODE_ERRORS,
        )

        shell("echo moved | tee /a/file /b/file")
        wait_until(
            lambda: not cluster.run(first, "ls", "/var/lib/manor-transfer"),
            "its end",
            within_s=300,
            tolerate=NODE_ERRORS,
        )
        user.manor(project, "volumes", "move", "shop/a", second)
        assert shell("cat /a/file /b/file") == "moved\nmoved\n"
        assert cluster.file(second, "/var/lib/manor/volumes/shop/b/file").read_text() == "moved\n"
