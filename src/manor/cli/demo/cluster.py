"""Create, break and remove a set of nodes on one network bridge.

A `Cluster` is a directory with the nodes' disks, `cluster.json` and an ssh key and config. Every resource is recorded
before it is created, so another process can clean up after a `kill -9`.

A network partition detaches a node's link from the bridge, so packets are dropped silently. A power failure does that
before it kills the processes; otherwise the host's kernel would close their connections and hide missing timeouts.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import ipaddress
import shlex
import socket
import subprocess
import threading
from collections.abc import Mapping
from functools import partial
from pathlib import Path

from manor.cli.demo import node
from manor.cli.demo import state_file as record
from manor.cli.demo.node import NodeSpec, Running
from manor.cli.demo.state_file import ClusterRecord, NoCluster, read_record, write_record
from manor.cli.demo.wait import wait_until
from manor.config.errors import ManorError
from manor.host.kernel import cgroups, namespaces, netlink, process
from manor.host.kernel.files import remove_tree
from manor.http.client import Client

COMMAND_TIMEOUT_S = 120.0
REACHABLE_WITHIN_S = 120.0
CONNECT_TIMEOUT_S = 3.0
NODES_MAX = 30
# Tried in this order; the first that no route of this machine touches is taken.
NETWORKS = (
    "10.77.0.0/24", "10.177.0.0/24", "172.29.77.0/24", "172.29.78.0/24", "192.168.177.0/24", "192.168.178.0/24",
)  # fmt: skip
NETWORKS_LOCK = "/run/lock/manor-networks"

# Commands share a connection to each node: a new one costs 0.15 s of CPU time.
SSH_CONFIG = """\
Host *
    User root
    IdentityFile {directory}/key
    IdentitiesOnly yes
    UserKnownHostsFile {directory}/known_hosts
    StrictHostKeyChecking yes
    BatchMode yes
    ConnectTimeout 20
    ServerAliveInterval 5
    ServerAliveCountMax 6
    ControlMaster auto
    ControlPath {directory}/ssh-%r-%h
    ControlPersist 60
    LogLevel ERROR
"""


class CommandFailed(ManorError):
    """A command on a node failed or timed out."""


class Cluster:
    """A demo cluster. Methods block; several threads may start and kill nodes at once."""

    def __init__(self, directory: Path, record: ClusterRecord) -> None:
        self.directory = directory
        self.record = record
        self._recording = threading.Lock()

    @classmethod
    def create(cls, directory: Path, *, label: str, count: int, kept: Mapping[str, Path] = {}) -> Cluster:
        """Make the bridge for nodes `node1` to `nodeN`; nothing runs yet.

        Args:
            label: up to 8 characters, unique on this machine; names the bridge, the links and the cgroup.
            count: 1 to NODES_MAX.
            kept: directory in every node -> directory of the host below which each node has its own, by its name;
                what is in there outlives the cluster.
        """
        if not 1 <= count <= NODES_MAX:
            raise ManorError(f"a cluster on one machine has 1 to {NODES_MAX} nodes, not {count}")
        # The lock keeps two clusters from choosing the same network.
        with open(NETWORKS_LOCK, "w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            record = plan_nodes(directory, label, count, kept, ipaddress.IPv4Network(free_network()))
            write_record(directory, record)
            # A fixed MAC address: by default it changes with the bridge's ports, leaving ARP caches stale.
            netlink.create_bridge(record.bridge, record.host_address, mac=mac_for(record.host_address))
        cluster = cls(directory, record)
        cluster._make_keys()
        return cluster

    def _make_keys(self) -> None:
        """Write the key and config for `ssh -F DIRECTORY/ssh_config node1`."""
        (self.directory / "key").unlink(missing_ok=True)
        key = self.directory / "key"
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "manor", "-f", str(key)], check=True)
        hosts = "".join(f"Host {name}\n    HostName {self.address(name)}\n" for name in self.names)
        (self.directory / "ssh_config").write_text(hosts + SSH_CONFIG.format(directory=self.directory))

    @classmethod
    def open(cls, directory: Path) -> Cluster:
        return cls(directory, read_record(directory))

    @property
    def names(self) -> list[str]:
        return list(self.record.nodes)

    def spec(self, name: str) -> NodeSpec:
        return self.record.nodes[name]

    def is_alive(self, name: str) -> bool:
        running = self.record.running.get(name)
        return running is not None and node.is_alive(running)

    def address(self, name: str) -> str:
        return self.spec(name).address.partition("/")[0]

    def make_disk(self, name: str, base: Path) -> None:
        """Create a node's disk from the base image, and trust its host key."""
        spec = self.spec(name)
        node.make_disk(spec, base, hosts=self.hosts_file(), authorized_key=(self.directory / "key.pub").read_text())
        host_key = (spec.disk / "etc/ssh/ssh_host_ed25519_key.pub").read_text()
        with open(self.directory / "known_hosts", "a") as known:
            known.write(f"{name},{self.address(name)} {host_key}")

    def start_node(self, name: str) -> Running:
        """Boot a node with the disk it has; returns when sshd answers."""
        running = node.boot(self.spec(name), self.record.bridge)
        self._note(name, running)
        wait_until(f"{name} answers", lambda: self.run(name, "true") == "", within_s=REACHABLE_WITHIN_S)
        return running

    def _note(self, name: str, running: Running | None) -> None:
        """Record a node's state, under a lock so that an older record cannot replace a newer one."""
        with self._recording:
            others = {other: known for other, known in self.record.running.items() if other != name}
            self.record.running = others if running is None else {**others, name: running}
            write_record(self.directory, self.record)

    def hosts_file(self) -> str:
        lines = ["127.0.0.1 localhost"]
        lines += [f"{self.address(name)} {name}" for name in self.names]
        return "\n".join(lines) + "\n"

    def kill_node(self, name: str) -> None:
        """Simulate a power failure. The disk stays, and peers see no connection close."""
        running = self.record.running.get(name)
        if running is not None:
            with contextlib.suppress(OSError):
                netlink.set_master(self.spec(name).host_link, None)
            node.kill(running)
            self._note(name, None)
        self._hang_up(name)
        # The kernel may have deleted the link already, together with the namespace.
        with contextlib.suppress(OSError):
            netlink.delete_link(self.spec(name).host_link)
        with contextlib.suppress(OSError):
            cgroups.remove(self.spec(name).cgroup)

    def cut(self, name: str) -> None:
        """Partition a node from the network: packets are dropped silently in both directions."""
        netlink.set_master(self.spec(name).host_link, None)
        self._hang_up(name)

    def _hang_up(self, name: str) -> None:
        """Close the shared ssh connection, on which later commands would hang."""
        if (self.directory / f"ssh-root-{self.address(name)}").exists():
            subprocess.run([*self.ssh, "-O", "exit", name], capture_output=True)

    def heal(self, name: str) -> None:
        netlink.set_master(self.spec(name).host_link, self.record.bridge)

    def file(self, name: str, path: str) -> Path:
        """Return the host path of a file in a running node."""
        return Path(f"/proc/{self.record.running[name].pid}/root") / path.lstrip("/")

    @property
    def ssh(self) -> list[str]:
        """The command that reaches the nodes: append options, a node's name and a command."""
        return ["ssh", "-F", str(self.directory / "ssh_config")]

    def connect(self, name: str, port: int, *, timeout_s: float = CONNECT_TIMEOUT_S) -> socket.socket:
        """Connect to a port on the node's loopback interface. Raises OSError."""
        running = self.record.running.get(name)
        if running is None:
            raise ConnectionRefusedError(errno.ECONNREFUSED, "the node is off")

        def inside() -> socket.socket:
            return socket.create_connection(("127.0.0.1", port), timeout_s)

        return namespaces.in_network_namespace(f"/proc/{running.pid}/ns/net", inside)

    def agent(self, name: str, port: int, token: str | None, *, answer_within_s: float = 10.0) -> Client:
        """Return an HTTP client for verwalter or cantal on a node."""
        dial = partial(self._dial, name)
        return Client(f"127.0.0.1:{port}", token=token, answer_within_s=answer_within_s, dial=dial)

    def _dial(self, name: str, _host: str, port: int) -> socket.socket:
        return self.connect(name, port)

    def run(self, name: str, *command: str, timeout_s: float = COMMAND_TIMEOUT_S) -> str:
        """Run a command in a node and return what it printed on standard output.

        Raises:
            CommandFailed: on a status other than 0, with the last line of its standard error.
        """
        words = [*self.ssh, name, shlex.join(command)]
        try:
            done = subprocess.run(words, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=timeout_s)
        except subprocess.TimeoutExpired as error:
            raise CommandFailed(f"{name}: {words[-1]}: timed out after {timeout_s:.0f} s") from error
        if done.returncode != 0:
            said = (done.stderr or done.stdout).strip().splitlines() or ["no message"]
            raise CommandFailed(f"{name}: {shlex.join(command)}: exit status {done.returncode}: {said[-1]}")
        return done.stdout

    def take_down(self) -> None:
        """Kill every node and remove the bridge, links, cgroups and disks. Idempotent."""
        if self.record.boot_id == process.boot_id():
            for name in self.names:
                self.kill_node(name)
            # A node that was just starting is not in the record yet.
            cgroups.kill_all(self.record.cgroup)
        with contextlib.suppress(OSError):
            netlink.delete_link(self.record.bridge)
        with contextlib.suppress(OSError):
            cgroups.remove(self.record.cgroup)
        remove_tree(self.directory / "nodes")
        # The record goes last, so that an interrupted cleanup can be repeated.
        for file in ("key", "key.pub", "known_hosts", "ssh_config", record.FILE):
            (self.directory / file).unlink(missing_ok=True)


def clean(directory: Path) -> bool:
    """Remove the cluster in a directory, and return whether there was one."""
    try:
        cluster = Cluster.open(directory)
    except NoCluster:
        return False
    cluster.take_down()
    return True


def plan_nodes(
    directory: Path, label: str, count: int, kept: Mapping[str, Path], network: ipaddress.IPv4Network
) -> ClusterRecord:
    """`node1` to `nodeN` with the first addresses, and a bridge with the last."""
    hosts = list(network.hosts())
    names = [f"node{number}" for number in range(1, count + 1)]
    return ClusterRecord(
        bridge=f"mnr-{label}",
        host_address=f"{hosts[-1]}/{network.prefixlen}",
        cgroup=f"/manor-{label}",
        boot_id=process.boot_id(),
        nodes={
            name: NodeSpec(
                name=name,
                address=f"{address}/{network.prefixlen}",
                mac=mac_for(str(address)),
                directory=str(directory / "nodes" / name),
                cgroup=f"/manor-{label}/{name}",
                host_link=f"{label}-{name.removeprefix('node')}",
                kept={inner: str(outer / name) for inner, outer in kept.items()},
            )
            for name, address in zip(names, hosts, strict=False)
        },
        running={},
    )


def mac_for(address: str) -> str:
    """Derive a MAC address from an IPv4 address, with or without prefix length."""
    return "02:4d:" + ":".join(f"{part:02x}" for part in ipaddress.IPv4Interface(address).packed)


def free_network() -> str:
    """The first of NETWORKS that overlaps no route of this machine."""
    routes = [ipaddress.ip_network(text) for text in netlink.routes_ipv4()]
    for candidate in NETWORKS:
        if not any(ipaddress.ip_network(candidate).overlaps(route) for route in routes if route.prefixlen > 0):
            return candidate
    raise ManorError(f"none of {', '.join(NETWORKS)} is free on this machine; remove a route to one of them")
