"""A Compose project of an earlier release keeps its data through an upgrade and its next deployment."""

import contextlib
import json
import os
import re
import subprocess
import urllib.request

import pytest

from manor.deploy.packaging.sources import package_version
from tests.cli.demo.machines import machines
from tests.deploy.compose.deployment import Deployer
from tests.docs.procedures import Computer
from tests.system import releases
from tests.vagga.oci_images import busybox_layer, write_layout
from tests.waiting import NODE_ERRORS, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.system, pytest.mark.timeout(1500)]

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


class Wiki:
    """The project, and a user who has both an earlier release of manor and this one."""

    def __init__(self, cluster, home, old_checkout):
        self.cluster = cluster
        self.directory = home / "wiki"
        self._user = Deployer(cluster, home, None)
        self._old_command = old_checkout / ".venv/bin/manor"
        write_layout(self.directory / "image", [busybox_layer()], Volumes={"/declared": {}})
        write_layout(self.directory / "plain", [busybox_layer()])
        (self.directory / "compose.yaml").write_text(COMPOSE)
        (self.directory / ".env").write_text("WORD=one\n")

    def manor(self, *words, status=0):
        return self._user.manor(self.directory, *words, status=status)

    def old_manor(self, *words):
        subprocess.run([self._old_command, *words], cwd=self.directory, env=os.environ | self._user.environ, check=True)

    def on_each_node(self, *command):
        return [self.cluster.run(node, *command) for node in self.cluster.names]

    def containers(self):
        listings = map(json.loads, self.on_each_node("cat", "/run/lithos/status.json"))
        return sorted(instance["pid"] for listing in listings for instance in listing["instances"])

    def fetch_everywhere(self, url):
        command = ("client", "busybox", "wget", "-qO-", url)
        return {self.manor("exec", "--node", node, *command) for node in self.cluster.names}

    def wait_for_words(self, words, port=8001):
        def pages():
            urls = (f"http://{self.cluster.address(node)}:{port}/words" for node in self.cluster.names)
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            return {opener.open(url, timeout=10).read().decode() for url in urls} == {words}

        wait_until(pages, f"{words!r} on port {port}", tolerate=NODE_ERRORS)


@contextlib.contextmanager
def deployed_by(release, home, nodes=2):
    checkout = releases.check_out(release)
    with machines(nodes) as cluster:
        wiki = Wiki(cluster, home, checkout)
        wiki.old_manor("setup", *cluster.names)
        wiki.old_manor("deploy")
        wiki.wait_for_words("one\n")
        yield wiki


def upgrade_without_a_restart(wiki, home, words="one\n"):
    containers = wiki.containers()
    sandboxes = wiki.on_each_node("cat", SANDBOX)
    Computer(wiki.cluster, home).follow("Upgrading the nodes")
    assert set(wiki.on_each_node("dpkg-query", "-Wf${Version}", "manor")) == {package_version()}
    assert wiki.fetch_everywhere("http://db/words") == {words}
    assert wiki.containers() == containers
    assert wiki.on_each_node("cat", SANDBOX) == sandboxes


def test_a_compose_project_of_the_second_release(tmp_path):
    with deployed_by(releases.SECOND, tmp_path) as wiki:
        before = wiki.containers()
        assert re.search("node1, node2 .* `manor setup`", wiki.manor("deploy", status=1))
        upgrade_without_a_restart(wiki, tmp_path)

        (wiki.directory / ".env").write_text("WORD=two\nPORT=25\n")
        (allow,) = re.findall("`manor (sandbox .*)`", wiki.manor("deploy", status=1))
        wiki.manor(*allow.split())
        assert wiki.containers() == before
        assert "restarts all services once" in wiki.manor("deploy")
        wiki.wait_for_words("one\ntwo\n", port=25)
        (hosts,) = wiki.fetch_everywhere("http://db:81/hosts")
        assert hosts in (f"{node}\n{node}\n" for node in wiki.cluster.names)  # RabbitMQ finds its data by this name
        assert "nothing has changed" in wiki.manor("deploy")


def test_a_compose_project_of_the_third_release(tmp_path):
    with deployed_by(releases.THIRD, tmp_path) as wiki:
        upgrade_without_a_restart(wiki, tmp_path)

        (wiki.directory / ".env").write_text("WORD=two\n")
        wiki.manor("deploy")
        wiki.wait_for_words("one\ntwo\n")
        assert wiki.fetch_everywhere("http://db:81/hosts") == {"rabbit\nrabbit\n"}
        assert "nothing has changed" in wiki.manor("deploy")

        wiki.manor("sandbox", "allow", "wiki", "--set-id")
        assert "NoNewPrivs:\t1" in wiki.manor("exec", "db", "cat", "/proc/self/status")
        wiki.manor("deploy")
        assert "NoNewPrivs:\t0" in wiki.manor("exec", "db", "cat", "/proc/self/status")


def test_the_directories_of_the_fourth_release_keep_their_volumes(tmp_path):
    with deployed_by(releases.FOURTH, tmp_path, nodes=1) as wiki:

        def written():
            return wiki.manor("exec", "db", "cat", "/uploads/new", "/state/new", "/uploads/logo").split()

        (wiki.directory / "uploads").mkdir()
        (wiki.directory / "uploads/logo").write_text("logo\n")
        mounts = '"data:/data", "./uploads:/uploads", "./state:/state"'
        (wiki.directory / "compose.yaml").write_text(COMPOSE.replace('"data:/data"', mounts))
        wiki.old_manor("deploy")
        wiki.old_manor("exec", "db", "sh", "-c", "echo photo > /uploads/new; echo row > /state/new")
        wait_until(lambda: "wiki/uploads-" in wiki.manor("volumes"), "the volume of ./uploads", tolerate=NODE_ERRORS)
        upgrade_without_a_restart(wiki, tmp_path, words="one\none\n")

        (wiki.directory / ".env").write_text("WORD=two\n")
        wiki.manor("deploy", "--strict")
        assert written() == ["photo", "row", "logo"]
        wiki.manor("rollback", "--strict")
        assert written() == ["photo", "row", "logo"]


@pytest.mark.parametrize("commit", [releases.FIFTH, releases.SIXTH, releases.SEVENTH])
def test_a_compose_project_of_a_recent_release(tmp_path, commit):
    with deployed_by(commit, tmp_path) as wiki:
        upgrade_without_a_restart(wiki, tmp_path)

        (wiki.directory / ".env").write_text("WORD=two\n")
        wiki.manor("deploy")
        wiki.wait_for_words("one\ntwo\n")
        assert "nothing has changed" in wiki.manor("deploy")


@pytest.mark.smoke
def test_a_compose_project_of_the_last_release(tmp_path):
    with deployed_by(releases.LAST, tmp_path) as wiki:
        containers = wiki.containers()
        assert re.search("node1, node2 .* `manor setup`", wiki.manor("deploy", status=1))
        upgrade_without_a_restart(wiki, tmp_path)
        assert "nothing has changed" in wiki.manor("deploy")
        assert wiki.containers() == containers

        (wiki.directory / ".env").write_text("WORD=two\n")
        wiki.manor("deploy")
        wiki.wait_for_words("one\ntwo\n")
        assert "nothing has changed" in wiki.manor("deploy")

        wiki.manor("rollback")
        wiki.wait_for_words("one\ntwo\none\n")
