"""On real nodes, a returned node's last files can be downloaded, and a new cluster gets the stored variables."""

import re
import shutil
import subprocess
import tarfile

import pytest

from tests.cli.demo.snapshot import installed_machines
from tests.data.backup.test_cluster import sftp_repository
from tests.deploy.compose.deployment import Deployer
from tests.vagga.oci_images import busybox_layer, write_layout
from tests.waiting import NODE_ERRORS, wait_until

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(1200)]
COMPOSE = """\
x-manor: { env: cluster }
services:
  web:
    image: oci:image
    command: [/bin/busybox, sleep, "9999"]
    stop_signal: SIGKILL
    environment: { TOKEN: "${TOKEN:-}" }
    volumes: [uploads:/uploads, logos:/logos]
    deploy: { placement: { constraints: [node.hostname != node1] } }
volumes: { uploads: , logos: }
"""


def test_nothing_that_a_lost_node_or_cluster_had_needs_to_be_searched_for(tmp_path):
    project = tmp_path / "shop"
    write_layout(project / "image", [busybox_layer()], Env=["PATH=/bin"])
    (project / "compose.yaml").write_text(COMPOSE)
    (project / ".env").write_text("TOKEN=stored\n")
    subprocess.run("git init -q && echo .env > .gitignore", shell=True, cwd=project, check=True)
    with installed_machines(4) as cluster:
        user = Deployer(cluster, tmp_path / "old", None)

        def manor(*words, status=0):
            done = user.complete(project, *words, status=status)
            print(f"$ manor {' '.join(words)}\n{done.stdout}{done.stderr}", flush=True)
            return done.stdout + done.stderr

        def wait_for_output(pattern, *words):
            def search():
                done = user.complete(project, *words, status=None)
                return re.search(pattern, done.stdout + done.stderr)

            return wait_until(search, pattern, within_s=240, tolerate=NODE_ERRORS)

        repository = sftp_repository(cluster, "node4", tmp_path)
        manor("setup", "node1", "node2", "node3")
        wait_for_output("stored;|no value has changed", "env", "push", "--yes")
        (project / ".env").unlink()
        manor("deploy")
        key = re.search(r"recovery key: (\w+)", manor("backup", "enable", *repository, "--window", "off"))[1]
        manor("exec", "web", "sh", "-c", "echo early > /uploads/early; echo logo > /logos/logo")
        manor("backup", "now")
        manor("exec", "web", "sh", "-c", "echo late > /uploads/late")
        node = re.search(r"shop/uploads +(node\d)", manor("volumes"))[1]
        cluster.kill_node(node)
        wait_for_output(rf"{node} +dead", "node", "list")
        manor("backup", "restore", "shop", "--lost", "--yes")
        cluster.start_node(node)

        command = wait_for_output("no off-site backup has; `manor (.*?)`", "status")[1]
        assert command == f"volumes save shop/uploads --node {node}"
        assert re.findall(r"stale copy of (\S+)", manor("volumes")) == ["shop/uploads"]
        assert command in manor("volumes", "remove", "uploads", "--node", node, status=1)
        assert "no off-site backup" not in manor("volumes", "remove", "logos", "--node", node, "--yes")
        assert "node1 has no copy" in manor("volumes", "save", "uploads", "--node", "node1", status=1)
        saved = shutil.move(project / manor(*command.split()).strip(), tmp_path)
        with tarfile.open(saved) as archive:
            assert archive.extractfile("./late").read() == b"late\n"
        assert "saved to" not in manor("volumes")
        wait_for_output(r"(?m)^\w{8} ", "env", "backups")
        for name in ("node1", "node2", "node3"):
            cluster.kill_node(name)

        user = Deployer(cluster, tmp_path / "new", None)
        (tmp_path / "key").write_text(key)
        manor("setup", "node4")
        manor("backup", "enable", *repository, f"--key-file={tmp_path / 'key'}")
        assert "shop: .env restored as of" in manor("backup", "restore", "shop", "--yes")
        assert "quiet" not in manor("deploy")
        assert manor("exec", "web", "sh", "-c", "echo $TOKEN; cat /uploads/early").split() == ["stored", "early"]
