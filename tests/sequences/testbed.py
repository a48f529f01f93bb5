"""Five machines, the operators' computers and a Compose project, and what can be seen of them without asking manor."""

import contextlib
import http.client
import os
import select
import shlex
import shutil
import signal
import string
import subprocess
import sys
import tarfile
from functools import partial
from pathlib import Path

from manor.demo.base_image import base_tree
from manor.demo.cluster import Cluster, clean
from manor.demo.main import CACHE
from manor.kernel.files import remove_tree
from manor.packaging.deb import build_package
from manor.ports import VERWALTER_PORT
from tests.chaos.nodes import Node
from tests.chaos.observer import read_instances
from tests.chaos.timeline import Timeline
from tests.demo.machines import label
from tests.sequences import defects
from tests.sequences.model import NODES, PORTS, STORE

PROJECT = Path(__file__).with_name("project")
SECRET = "not-a-real-secret"
VOLUMES = "var/lib/manor/volumes"
REQUEST_TIMEOUT_S = 10


class ComposeTemplate(string.Template):
    delimiter = "@"


@contextlib.contextmanager
def open_testbed(directory, *, keep=False, base=None):
    """With `keep` the nodes stay up, until the directory is used again. `base()` returns a new node's files."""
    clean(directory / "cluster")
    remove_tree(directory)
    directory.mkdir(parents=True)
    cluster = Cluster.create(directory / "cluster", label=label(), count=len([*NODES, STORE]))
    try:
        yield Testbed(cluster, directory, base or partial(base_tree, CACHE, lambda line: None))
    finally:
        if not keep:
            clean(directory / "cluster")


class Testbed:
    def __init__(self, cluster, directory, base):
        self.cluster, self.directory = cluster, directory
        self._base = base
        self.nodes = {name: Node(cluster, name) for name in NODES}
        self.timeline = Timeline(directory / "timeline.log")
        self.package = shutil.copy(build_package(), directory)  # a later build deletes the original
        self.defect = None  # a function of defects.py, to plant in the next commands
        self.checkout = shutil.copytree(PROJECT, directory / "checkout")
        shutil.copy("/bin/busybox", self.checkout)
        (self.checkout / ".env").write_text(f"SECRET={SECRET}\n")
        git = ["git", "-C", self.checkout, "-c", "user.name=Ann", "-c", "user.email=ann@example.com"]
        for words in (["init", "--quiet"], ["add", "Dockerfile"], ["commit", "--quiet", "--message=Start"]):
            subprocess.run([*git, *words], check=True)

    # Machines.

    def boot(self, node):
        if not self._disk(node).exists():
            self.cluster.make_disk(node, self._base())
        self.cluster.start_node(node)

    def kill(self, node):
        """Without its ARP entry, connecting to it fails in seconds instead of at ssh's timeout."""
        self.cluster.kill_node(node)
        subprocess.run(["ip", "neighbour", "flush", "to", self.cluster.address(node)], check=True)

    def erase(self, node):
        remove_tree(self._disk(node))

    def _disk(self, node):
        return self.cluster.spec(node).disk

    def file(self, node, path):
        """Also of a machine that is off."""
        return self._disk(node) / path.lstrip("/")

    def cluster_keys(self, node):
        return set(self.file(node, "/etc/manor/cluster.key").read_text().split())

    def instances(self, nodes):
        return {instance for node in map(self.nodes.get, nodes) for instance in read_instances(node, node.processes())}

    def copies(self, key, nodes=NODES):
        return {node for node in nodes if self.file(node, f"{VOLUMES}/{key}").exists()}

    def stored_rows(self, node, key):
        with contextlib.suppress(FileNotFoundError):
            return set(self.file(node, f"{VOLUMES}/{key}/rows").read_text().split())
        return set()

    def save_journals(self, nodes):
        for node in nodes:
            with open(self.directory / f"{node}.log", "w") as log:
                subprocess.run(self.nodes[node].enter("journalctl", "--output=short-precise"), stdout=log)

    # Clients.

    def agent(self, node, token, port=VERWALTER_PORT):
        return self.cluster.agent(node, port, token)

    def request_rows(self, node, project, new_row=""):
        """Return all rows of a project's database, through a node's published port. None if that fails."""
        words = self._get(node, PORTS[project][0], f"/cgi-bin/rows?{new_row}")
        return set(words[:-1]) if words[-1:] == ["end"] else None

    def request_page(self, node, project):
        return self._get(node, PORTS[project][1], "/")

    def _get(self, node, port, path):
        connection = http.client.HTTPConnection(self.cluster.address(node), port, timeout=REQUEST_TIMEOUT_S)
        with contextlib.closing(connection), contextlib.suppress(OSError, http.client.HTTPException):
            connection.request("GET", path)
            return connection.getresponse().read().decode().split()
        return []

    # Operators.

    def write_compose(self, name, volume, version):
        db_port, web_port = PORTS[name]
        template = ComposeTemplate((PROJECT / "compose.template").read_text())
        text = template.substitute(name=name, volume=volume, version=version, db_port=db_port, web_port=web_port)
        (self.checkout / "compose.yaml").write_text(text)

    def saved_cluster(self, who):
        return self.directory / who / "manor/clusters/default"

    def manor(self, who, words, *, kill_after_s, variables, kill_on_output=False):
        """Run a command on someone's computer. The result has the errors in `stdout` too."""
        own = {"XDG_CONFIG_HOME": str(self.directory / who), "MANOR_SSH_COMMAND": shlex.join(self.cluster.ssh)}
        planted = self.defect and [sys.executable, "-P", defects.__file__, self.defect.__name__]
        program = planted or [Path(sys.executable).with_name("manor")]
        self.timeline.add(who, f"$ manor {shlex.join(words)}")
        with subprocess.Popen(
            [*program, *words], cwd=self.checkout, env=os.environ | own | variables, start_new_session=True,
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
        ) as process:  # fmt: skip
            try:
                if kill_on_output:
                    select.select([process.stdout], [], [], kill_after_s)
                    os.killpg(process.pid, signal.SIGKILL)
                output, _ = process.communicate(timeout=kill_after_s)
            except subprocess.TimeoutExpired:
                os.killpg(process.pid, signal.SIGKILL)
                output, _ = process.communicate()
            except KeyboardInterrupt:
                os.killpg(process.pid, signal.SIGKILL)
                raise
        for line in [*output.splitlines(), f"exit status {process.returncode}"]:
            self.timeline.add(who, line)
        return subprocess.CompletedProcess(words, process.returncode, output)


def archived_rows(path):
    with tarfile.open(path) as archive:
        return set(archive.extractfile("./rows").read().decode().split()) if "./rows" in archive.getnames() else set()
