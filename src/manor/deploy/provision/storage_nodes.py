"""The steps of `manor storage` on the nodes, over SSH. `storage_plan.py` decides what they build."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from manor.deploy.client.wait import Waiting
from manor.deploy.provision.calls import Call
from manor.deploy.provision.clusters import Cluster
from manor.deploy.provision.credentials import require_current_release
from manor.deploy.provision.errors import SetupFailed
from manor.deploy.provision.joining import in_parallel, wait_until
from manor.deploy.provision.packages import install_ceph
from manor.deploy.provision.remote import Remote, RemoteFailed
from manor.deploy.provision.ssh_nodes import SshNodes
from manor.deploy.provision.storage_plan import require_one_release
from manor.deploy.provision.survey import survey_cluster
from manor.host.ceph.config import CONFIG_FILE, DATA_DIRECTORY, MONITOR_PORT, OSD_PORTS, StorageConfig
from manor.host.ceph.protocol import NodeFacts, Operation, Request, Response
from manor.host.shell import shell_script
from manor.image_delivery.progress import Display
from manor.model.volumes.replication import PoolHealth

_STORAGE: Final[Call[Request, Response]] = Call(name="storage", response=Response, timeout_s=None)
_PORTS: Final = f"{MONITOR_PORT} and {OSD_PORTS[0]}-{OSD_PORTS[1]}"
_STARTS_WITHIN_S: Final = 300.0
_REPAIRED_WITHIN_S: Final = 86_400.0
_CLOCK_SKEW_MAX_S: Final = 0.5  # a sixth of the monitors' lease


def observe_pool(remotes: Iterable[Remote]) -> PoolHealth:
    """Return the pool's health straight from a storage node, because reports may be seconds old."""
    health = PoolHealth(error="no storage node is reachable")
    for remote in remotes:
        with contextlib.suppress(RemoteFailed):
            health = _STORAGE(remote, Request(operation="health")).health
            if not health.error:
                break
    return health


def stores_copy(remote: Remote) -> bool:
    """Return whether a node is a storage node. Just after an election, no report says so. Raises RemoteFailed."""
    return bool(remote.run(shell_script("stores_copy"), str(CONFIG_FILE), str(DATA_DIRECTORY)))


@contextlib.contextmanager
def open_storage_nodes(cluster: Cluster, display: Display) -> Iterator[StorageNodes]:
    """Yield the cluster's nodes, locked against other administrators' changes."""
    ssh = SshNodes(cluster)
    survey = survey_cluster(ssh, cluster.file)
    members = require_current_release(survey).live_members
    remotes = {name: cluster.remote(survey.logins[name]) for name in sorted(survey.configured)}
    with ssh.locked(survey):
        yield StorageNodes({name: members[name].address for name in sorted(members)}, remotes, display)


@dataclass(frozen=True, slots=True)
class StorageNodes:
    """Runs the steps of `manor storage` on a cluster's nodes. Methods raise ManorError."""

    addresses: dict[str, str]  # of all members
    remotes: dict[str, Remote]  # of those that are reachable
    display: Display

    def call(self, node: str, request: Request) -> Response:
        return _STORAGE(self.remotes[node], request)

    def on_each(self, nodes: Iterable[str], operation: Operation, activity: str) -> None:
        def call(node: str) -> None:
            self.display.node(node, activity)
            self.call(node, Request(operation=operation))

        in_parallel(call, nodes)

    def stop_agents(self, *, is_ceph_lost: bool) -> None:
        def stop(node: str) -> None:
            self.display.node(node, "releasing its images")
            self.call(node, Request(operation="stop-agent", is_ceph_lost=is_ceph_lost))

        in_parallel(stop, self.remotes)

    def inspect(self, peers: Sequence[str] = ()) -> dict[str, NodeFacts]:
        def facts_of(node: str) -> NodeFacts:
            others = [self.addresses[peer] for peer in peers if node in peers and peer != node]
            return self.call(node, Request(operation="inspect", address=self.addresses[node], peers=others)).facts

        return dict(zip(self.remotes, in_parallel(facts_of, self.remotes), strict=True))

    def health(self, nodes: Iterable[str]) -> PoolHealth:
        return observe_pool(self.remotes[node] for node in nodes if node in self.remotes)

    def install(self, config: StorageConfig) -> None:
        def install(node: str) -> None:
            install_ceph(self.remotes[node], self.display, with_daemons=node in config.servers)
            if node in config.servers:
                sources = sorted({address for addresses in config.clients.values() for address in addresses})
                rules = [f"from {address} to any app manor-storage" for address in sources]
                ports = f"{MONITOR_PORT},{OSD_PORTS[0]}:{OSD_PORTS[1]}/tcp"
                self.remotes[node].run(shell_script("ufw_allow"), "manor-storage", ports, *rules)

        in_parallel(install, self.remotes)
        require_one_release(config, self.inspect())

    def configure(self, config: StorageConfig, nodes: Iterable[str]) -> None:
        in_parallel(lambda node: self.call(node, Request(operation="configure", config=config.for_node(node))), nodes)

    def build(self, config: StorageConfig) -> StorageConfig:
        """Create the daemons that are missing, and wait until all three copies are complete."""
        built = [name for name, server in config.servers.items() if server.is_built]
        self.configure(config, built)  # first, so that a repeated command finds the decision
        self.configure(config, self.remotes.keys() - set(built))
        first = min(built or config.servers)
        if built:
            self.call(first, Request(operation="retire-others"))
        self.on_each(config.servers, "start-monitor", "starting Ceph's monitor")
        self._wait_for_quorum(config, first)
        self.on_each(config.servers, "start-osd", "starting Ceph's storage daemon")
        self._wait("Ceph's pool", [first], lambda: bool(self.call(first, Request(operation="create-pool"))))
        self._wait_until_clean(first)
        if not built:
            self.call(first, Request(operation="check-fence"))
        servers = {name: replace(server, is_built=True) for name, server in config.servers.items()}
        return replace(config, servers=servers, serial=config.serial + 1)

    def _wait(self, what: str, nodes: Collection[str], is_done: Callable[[], bool]) -> None:
        remedy = (
            f"allow TCP ports {_PORTS} between the nodes, see `journalctl -u 'manor-ceph-*'` on them, "
            "and repeat the command"
        )
        wait_until(is_done, Waiting(what, nodes, remedy=remedy), _STARTS_WITHIN_S)

    def _wait_for_quorum(self, config: StorageConfig, node: str) -> None:
        wanted = {server.monitor_name(name) for name, server in config.servers.items()}
        request = Request(operation="quorum")
        self._wait(
            "a full quorum of Ceph's monitors", config.servers, lambda: set(self.call(node, request).quorum) == wanted
        )
        if (skew_s := self.call(node, request).clock_skew_s) > _CLOCK_SKEW_MAX_S:
            raise SetupFailed(
                f"the storage nodes' clocks differ by {skew_s:.1f} s; run `timedatectl set-ntp true` on them, "
                "and repeat the command in a few minutes"
            )

    def _wait_until_clean(self, node: str) -> None:
        health = PoolHealth()

        def all_run() -> bool:
            nonlocal health
            health = self.health([node])
            if health.error or health.down:
                raise RemoteFailed(health.error or f"it is down on {' and '.join(health.down)}")
            return True

        def is_clean() -> bool:
            self._wait("Ceph to run", [node], all_run)
            return health.is_clean

        self.display.node(node, "waiting until Ceph has three complete copies")
        wait_until(is_clean, Waiting("three complete copies", is_shown=True), _REPAIRED_WITHIN_S)

    def start(self, config: StorageConfig) -> None:
        self.configure(config, self.remotes)
        self.on_each(self.remotes, "start-agent", "writing and reading a test image")
