"""A Compose project of the second release keeps its data through an upgrade and its next deployment."""

import json
import os
import re
import subprocess
import urllib.request

import pytest

from manor.demo.wait import wait_until
from tests.compose.deployment import Deployer
from tests.demo.machines import machines
from tests.docs.procedures import Computer
from tests.system import releases
from tests.vagga.oci_images import busybox_layer, write_layout

COMPOSE = """
name: wiki
services:
  db:
    image: oci:image
    hostname: rabbit
    command: |
      sh -c 'busybox hostname >> /data/hosts; echo "$$WORD" >> /declared/words
      busybox httpd -p 81 -h /data; exec busybox httpd -f -p 80 -h /declared'
    environment: {WORD: "${WORD}"}
    ports: ["${PORT:-8001}:80"]
    volumes: ["data:/data"]
    stop_grace_period: 1s
  client:
    image: oci:plain
    command: busybox sleep 100000
    deploy: {mode: global}
    stop_grace_period: 1s
volumes: {data: }
"""
SANDBOX = "/etc/lithos/default-sandbox.yaml"


@pytest.mark.slow
@pytest.mark.system
@pytest.mark.timeout(1500)
def test_a_compose_project_of_the_second_release(tmp_path):
    checkout, project = releases.check_out(releases.SECOND, tmp_path / "old"), tmp_path / "wiki"
    write_layout(project / "image", [busybox_layer()], Volumes={"/declared": {}})
    write_layout(project / "plain", [busybox_layer()])
    (project / "compose.yaml").write_text(COMPOSE)
    with machines(2) as cluster:
        user = Deployer(cluster, tmp_path, None)

        def old_manor(*words):
            own = {"XDG_CONFIG_HOME": str(tmp_path), "MANOR_SSH_COMMAND": " ".join(cluster.ssh)}
            subprocess.run([checkout / ".venv/bin/manor", *words], cwd=project, env=os.environ | own, check=True)

        def containers():
            listings = (json.loads(cluster.run(node, "cat", "/run/lithos/status.json")) for node in cluster.names)
            return sorted(instance["pid"] for listing in listings for instance in listing["instances"])

        def fetch_everywhere(url):
            command = ("client", "busybox", "wget", "-qO-", url)
            return {user.manor(project, "exec", "--node", node, *command) for node in cluster.names}

        def wait_for_words(words, port=8001):
            def pages():
                urls = (f"http://{cluster.address(node)}:{port}/words" for node in cluster.names)
                opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
                return {opener.open(url, timeout=10).read().decode() for url in urls} == {words}

            wait_until(f"{words!r} on port {port}", pages, within_s=120)

        (project / ".env").write_text("WORD=one\n")
        old_manor("setup", *cluster.names)
        old_manor("deploy")
        wait_for_words("one\n")
        before, sandbox = containers(), cluster.run("node1", "cat", SANDBOX)
        assert "node1, node2 is too old" in user.manor(project, "deploy", status=1)

        Computer(cluster, tmp_path).follow("Upgrades")
        old_manor("deploy")  # a colleague who has not upgraded; nothing has changed
        assert fetch_everywhere("http://db/words") == {"one\n"}
        assert (containers(), cluster.run("node1", "cat", SANDBOX)) == (before, sandbox)

        (project / ".env").write_text("WORD=two\nPORT=25\n")
        (allow,) = re.findall("`manor (sandbox .*)`", user.manor(project, "deploy", status=1))
        user.manor(project, *allow.split())
        assert containers() == before
        assert "restarts all services once" in user.manor(project, "deploy")
        wait_for_words("one\ntwo\n", port=25)
        (hosts,) = fetch_everywhere("http://db:81/hosts")
        assert hosts in (f"{node}\n{node}\n" for node in cluster.names)  # RabbitMQ finds its data by this name
        assert "nothing has changed" in user.manor(project, "deploy")
