"""Five machines, the operators' computers and their projects, and what can be seen of them without asking manor."""

import contextlib
import os
import select
import shlex
import shutil
import signal
import subprocess
import sys
from functools import partial
from pathlib import Path

from manor.cli.demo.base_image import base_tree
from manor.cli.demo.cluster import Cluster, clean
from manor.cli.demo.main import CACHE
from manor.config.ports import VERWALTER_PORT
from manor.deploy.packaging.deb import build_package
from manor.host.kernel.files import remove_tree
from tests.chaos.nodes import Node
from tests.chaos.observer import read_instances
from tests.chaos.timeline import Timeline
from tests.cli.demo.machines import label
from tests.sequences import defects
from tests.sequences.checkout import Checkout
from tests.sequences.engines import ENGINES, find_rows, http_get
from tests.sequences.model import APPLICATIONS, NODES, STORE, project_name

VOLUMES = "var/lib/manor/volumes"


@contextlib.contextmanager
def open_testbed(directory, *, keep=False, resume=False, base=None):
    """With `keep` the nodes stay up, until the directory is used again. `base()` returns a new node's files."""
    if resume:
        cluster = Cluster.open(directory / "cluster")
    else:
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

    # Machines.

    def boot(self, node):
        if not self._disk(node).exists():
            self.cluster.make_disk(node, self._base())
        self.cluster.start_node(node)

    def kill(self, node):
        """Without its ARP entry, connecting to it fails in seconds instead of at ssh's timeout."""
        self.cluster.kill_node(node)
        subprocess.run(["ip", "neighbour", "flush", "to", self.cluster.address(node)], check=True)

    @contextlib.contextmanager
    def filtering(self, nodes, hook, rule):
        """Add a rule to the firewall of nodes that keep running."""
        table = f"table ip sequences_{hook}"
        chain = f"chain packets {{ type filter hook {hook} priority -400; {rule}; }}"
        for node in nodes:
            self.nodes[node].run("nft", f"{table} {{ {chain}; }}")
        try:
            yield
        finally:
            for node in nodes:
                self.nodes[node].run("nft", f"delete {table}")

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

    def services(self, node):
        return {instance.service for instance in self.instances([node])}

    def copies(self, key, nodes=NODES):
        return {node for node in nodes if self.file(node, f"{VOLUMES}/{key}").exists()}

    def databases(self, project, nodes):
        return {instance for instance in self.instances(nodes) if instance.service == project.database}

    def host_pid(self, instance):
        return next(
            process.pid for process in self.nodes[instance.node].processes() if process.node_pid == instance.pid
        )

    def mounted_volume(self, project, nodes):
        """Return the key of the volume that the project's database has mounted. None while a predecessor drains."""
        instances = self.databases(project, nodes)
        if len(instances) != 1:
            return None
        (instance,) = instances
        mounted = f"/proc/{self.host_pid(instance)}/root{ENGINES[project.application.engine].mount_point}"
        paths = self.file(instance.node, f"{VOLUMES}/{project.name}").glob("[!.]*")
        return next((f"{project.name}/{path.name}" for path in paths if path.samefile(mounted)), None)

    def stored_rows(self, node, key):
        rows = set()
        for pattern in ENGINES[APPLICATIONS[project_name(key)].engine].row_files:
            for path in self.file(node, f"{VOLUMES}/{key}").glob(pattern):
                with contextlib.suppress(FileNotFoundError):
                    rows |= find_rows(path.read_bytes())
        return rows

    def save_journals(self, nodes):
        for node in nodes:
            with open(self.directory / f"{node}.log", "w") as log:
                subprocess.run(self.nodes[node].enter("journalctl", "--output=short-precise"), stdout=log)

    # Clients.

    def agent(self, node, token, port=VERWALTER_PORT):
        return self.cluster.agent(node, port, token)

    def request_rows(self, node, project, new_row=""):
        """Return the text of all rows of a project, through a node's published port. None if that fails."""
        application = APPLICATIONS[project]
        return ENGINES[application.engine].request(self.cluster.address(node), application.db_port, new_row)

    def request_page(self, node, project):
        return http_get(self.cluster.address(node), APPLICATIONS[project].web_port, "/").split()

    # Operators.

    def checkout(self, project):
        return Checkout(self.directory / "checkouts", APPLICATIONS[project])

    def saved_cluster(self, who):
        return self.directory / who / "manor/clusters/default"

    def manor(self, who, words, *, kill_after_s, variables, kill_on_output=False, program="manor"):
        """Run a command on someone's computer. The result has the errors in `stdout` too."""
        own = {"XDG_CONFIG_HOME": str(self.directory / who), "MANOR_SSH_COMMAND": shlex.join(self.cluster.ssh)}
        planted = self.defect and [sys.executable, "-P", defects.__file__, self.defect.__name__]
        command = planted or [Path(sys.executable).with_name(program)]
        self.timeline.add(who, f"$ {program} {shlex.join(words)}")
        with subprocess.Popen(
            [*command, *words], cwd=self.directory, env=os.environ | own | variables, start_new_session=True,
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
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                raise
        for line in [*output.splitlines(), f"exit status {process.returncode}"]:
            self.timeline.add(who, line)
        return subprocess.CompletedProcess(words, process.returncode, output)
