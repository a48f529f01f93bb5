"""Three nodes with replicated storage, the ledger on them, and the faults to inject."""

import contextlib
import json
import subprocess
from pathlib import Path

from manor.cli.demo.wait import WaitTimeout
from manor.config.ports import VERWALTER_PORT
from manor.deploy.deployment.execute.replicated_volumes import fetch_storage
from manor.deploy.provision.packages import download_packages
from manor.deploy.provision.remote import Remote
from manor.deploy.provision.storage_nodes import observe_pool
from manor.host.kernel import cgroups
from tests.data.storage.nodes import storage_machines
from tests.data.storage.traffic import ALL_STORES, FILE_STORES, Traffic
from tests.deploy.compose.applications.images import write_mariadb
from tests.deploy.compose.deployment import Deployer
from tests.deploy.compose.stand_in_images import PATH, python_layers, write_postgres, write_python
from tests.vagga.oci_images import layer, write_layout
from tests.waiting import NODE_ERRORS, wait_until

LEDGER = Path(__file__).with_name("ledger")
WAIT_S = 300
SMALL = {"replicated": True, "size": "256m"}

_OSD_STATE = """for query in status dump_blocked_ops dump_pgstate_history; do
    timeout 10 ceph --format=json --admin-daemon /run/ceph/ceph-osd.*.asok $query 2>&1 || true
done"""
_APP = {"image": "oci:images/app", "command": "python /app.py", "init": True, "ports": ["8000:8000"]}
_CHECK = {"start_period": "5m", "start_interval": "2s"}
_DATABASES = {
    "postgres": {
        "image": "oci:images/postgres",
        "environment": dict.fromkeys(("POSTGRES_USER", "POSTGRES_PASSWORD"), "ledger"),
        "healthcheck": _CHECK | {"test": ["CMD", "pg_isready", "--host=127.0.0.1"]},
        "volumes": ["postgres:/var/lib/postgresql/data"],
    },
    "mariadb": {
        "image": "oci:images/mariadb",
        "environment": dict.fromkeys(("MARIADB_USER", "MARIADB_PASSWORD", "MARIADB_DATABASE"), "ledger"),
        "healthcheck": _CHECK | {"test": ["CMD", "mariadb-admin", "--host=127.0.0.1", "ping"]},
        "volumes": ["mariadb:/var/lib/mysql"],
    },
}


@contextlib.contextmanager
def open_testbed(directory, *, count=3, with_databases=False):
    """The nodes are set up, and storage is not enabled yet."""
    with storage_machines(count, directory / "backups") as cluster:
        bed = StorageBed(cluster, directory, with_databases=with_databases)
        bed.manor("setup", *cluster.names[:3])
        try:
            yield bed
        finally:
            print(bed.journals())


class StorageBed:
    def __init__(self, cluster, directory, *, with_databases):
        self.cluster = cluster
        self.user = Deployer(cluster, directory, trust=None)
        self.project = directory / "ledger"
        self.databases = _DATABASES if with_databases else {}
        self.traffic = Traffic(list(map(cluster.address, cluster.names)), ALL_STORES if with_databases else FILE_STORES)
        if not self.project.exists():
            self._write_images(self.project / "images")

    def _write_images(self, images):
        app = layer(("app.py", (LEDGER / "app.py").read_bytes(), 0o644, 0))
        if self.databases:
            write_python(images / "app", app, requirements=LEDGER / "requirements.txt")
            write_postgres(images / "postgres")
            write_mariadb(images / "mariadb")
        else:
            write_layout(images / "app", [*python_layers(), app], Env=[PATH])

    def manor(self, *words, status=0):
        return self.user.manor(self.project, *words, status=status)

    def enable(self, *options, size="2g"):
        return self.manor("storage", "enable", f"--file={size}", "--small-caches", "--yes", *options)

    def deploy(self, options=SMALL, status=0):
        """Return the output and the warnings. `options` is the `x-manor` of every volume."""
        services = {"app": _APP | {"volumes": ["files:/data"]}} | self.databases
        volumes = {name: {"x-manor": options} for name in ("files", *self.databases)}
        (self.project / "compose.yaml").write_text(json.dumps({"services": services, "volumes": volumes}, indent=1))
        done = self.user.complete(self.project, "deploy", status=status)
        return done.stdout + done.stderr

    # Observations.

    def agent(self, node=None):
        token = (self.user.directory / "manor/clusters/default/token").read_text().strip()
        return self.cluster.agent(node or min(self.cluster.record.running), VERWALTER_PORT, token)

    def storage(self, node=None):
        return fetch_storage(self.agent(node))

    def holder(self, key="ledger/files", node=None):
        return next(volume.node for volume in self.storage(node).volumes if volume.name == key)

    def others(self, node):
        return [name for name in self.cluster.names if name != node and self.cluster.is_alive(name)]

    def wait_for_problem(self, kind, **fields):
        def find():
            problems = self.agent().get("/v1/problems")["problems"]
            return [problem for problem in problems if problem == problem | fields | {"kind": kind}]

        return wait_until(find, kind, within_s=WAIT_S, tolerate=NODE_ERRORS)[0]

    def wait_until_healthy(self):
        def is_healthy():
            storage = self.storage()
            is_settled = not storage.unreachable and not any(one.pending or one.obstacle for one in storage.volumes)
            if storage.pool is None or not storage.pool.is_clean or not is_settled:
                raise ValueError(storage)
            remotes = [Remote(node, self.cluster.ssh) for node in storage.servers]
            return observe_pool(remotes).is_clean  # the reports may be from before a fault

        try:
            wait_until(is_healthy, "healthy storage", within_s=WAIT_S, tolerate=NODE_ERRORS)
        except WaitTimeout:
            for node in self.cluster.record.running:
                print(node, self.cluster.run(node, "sh", "-c", _OSD_STATE))
            raise

    def runs_app(self, node):
        """The ids of its processes."""
        return self.cluster.run(node, "sh", "-c", "pgrep -f '^[a-z/]*python /app.py' || true").split()

    def check(self, node=None):
        """Both invariants hold, and writes go on. Returns the seconds until they did."""
        waited_s = self.traffic.wait_for_writes(WAIT_S)
        assert self.traffic.lost(self.cluster.address(node or min(self.cluster.record.running))) == []
        assert self.traffic.forks() == []
        return waited_s

    def ceph(self, node, *words):
        return self.cluster.run(node, "ceph", "--conf=/etc/manor/ceph/ceph.conf", *words)

    @contextlib.contextmanager
    def as_external_ceph(self, node):
        """Without manor's agents and firewall, and with a manager, whose statistics a client needs."""
        run, servers = self.cluster.run, self.cluster.names[:3]
        status = self.cluster.file(node, "/var/lib/dpkg/status").read_text()
        for package in download_packages(["ceph-mgr"], status):
            subprocess.run(["dpkg", "--extract", package, self.cluster.spec(node).disk / "opt"], check=True)
        rights = ("mon", "profile mgr", "osd", "allow *")
        self.cluster.file(node, "/opt/keyring").write_text(self.ceph(node, "auth", "get-or-create", "mgr.x", *rights))
        manager = "/opt/usr/bin/ceph-mgr -f -i x -c /etc/manor/ceph/ceph.conf --mgr-data /opt --mgr-module-path /mnt"
        run(node, "sh", "-c", f"systemd-run -u manager -E LD_LIBRARY_PATH=$(echo /opt/usr/lib/*-gnu) {manager}")
        for server in servers:
            run(server, "sh", "-c", "systemctl stop manor-storage && nft delete table inet manor_storage")
        try:
            yield
        finally:
            run(node, "systemctl", "stop", "manager")
            for server in servers:
                run(server, "systemctl", "start", "manor-storage")

    def journals(self):
        command = ["journalctl", "--quiet", "--lines=25", "--unit=manor-storage", "--merge"]
        disks = (self.cluster.spec(name).disk for name in self.cluster.names)
        return "".join(
            subprocess.run(["chroot", disk, *command], capture_output=True, text=True).stdout for disk in disks
        )

    # Faults. Clients reach the nodes throughout.

    @contextlib.contextmanager
    def powered_off(self, *nodes):
        for node in nodes:
            self.cluster.kill_node(node)
        try:
            yield
        finally:
            for node in nodes:
                self.cluster.start_node(node)

    @contextlib.contextmanager
    def paused(self, node):
        """Like a suspended machine, except that its kernel still acknowledges packets."""
        processes = [str(pid) for pid in cgroups.processes(self.cluster.spec(node).cgroup, recursive=True)]
        subprocess.run(["kill", "-STOP", *processes], capture_output=True)
        try:
            yield
        finally:
            subprocess.run(["kill", "-CONT", *processes], capture_output=True)

    @contextlib.contextmanager
    def partitioned(self, node, *, incoming=True, outgoing=True, only=""):
        """`only` is a condition of nftables."""
        peers = ", ".join(map(self.cluster.address, self.others(node)))
        hooks = [("prerouting", "saddr")] * incoming + [("postrouting", "daddr")] * outgoing
        chains = "".join(
            f"chain {hook} {{ type filter hook {hook} priority -400; ip {field} {{ {peers} }} {only} drop; }}; "
            for hook, field in hooks
        )
        self.cluster.run(node, "nft", f"table ip fault {{ {chains} }}")
        try:
            yield
        finally:
            self.cluster.run(node, "nft", "delete table ip fault")

    @contextlib.contextmanager
    def full_pool(self, node):
        ratios = {"nearfull": "0.85", "backfillfull": "0.9", "full": "0.95"}  # each is at least the one before
        for level in ratios:
            self.ceph(node, "osd", f"set-{level}-ratio", "0.001")
        try:
            yield
        finally:
            for level, ratio in ratios.items():
                self.ceph(node, "osd", f"set-{level}-ratio", ratio)
