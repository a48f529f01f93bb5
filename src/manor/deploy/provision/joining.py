"""Work on all nodes at once, and wait for them to join the cluster."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, Final, TypeVar

from msgspec.structs import replace

from manor.cantal.query_client import PeersAnswer
from manor.config.errors import ManorError
from manor.config.ports import CANTAL_PORT, VERWALTER_PORT
from manor.deploy.client.timeouts import LEADER_WITHIN_S
from manor.deploy.client.wait import Done, Outcome, Say, Waiting, poll, to_stderr
from manor.deploy.provision.clusters import Cluster, Host
from manor.deploy.provision.errors import SetupFailed
from manor.deploy.provision.remote import RemoteFailed
from manor.http.client import ClientError
from manor.image_delivery.progress import Display
from manor.model.responses import Status

T = TypeVar("T")

JOINED_WITHIN_S: Final = 180.0
FAILURE_DETECTED_WITHIN_S: Final = 20.0


def in_parallel(work: Callable[[Any], T], items: Iterable[Any]) -> list[T]:
    """Call a function for all hosts at once; when all have finished, raise their errors together."""
    listed = list(items)
    with ThreadPoolExecutor(max(1, len(listed))) as pool:
        futures = [pool.submit(work, item) for item in listed]
    failures = [error for future in futures if isinstance(error := future.exception(), ManorError)]
    if failures:
        raise SetupFailed("\n".join(map(str, failures)))
    return [future.result() for future in futures]


def wait_until_joined(cluster: Cluster, hosts: Sequence[Host], display: Display, *, leader: bool) -> None:
    """Wait until these nodes see all others and, if `leader` is set, a leader is elected."""
    everybody = {host.name for host in cluster.file.hosts}
    for host in hosts:
        display.node(host.login, "joining")
    in_parallel(partial(_wait_joined, cluster, everybody), hosts)
    if leader:
        awaited = Waiting(
            "manor to be ready", [hosts[0].login], remedy=f"the nodes see each other; check port {VERWALTER_PORT}"
        )
        wait_until(lambda: _leader(cluster, hosts[0]), awaited, LEADER_WITHIN_S)


def has_leader(cluster: Cluster) -> bool:
    try:
        return cluster.any_agent().get("/v1/status", Status).leader is not None
    except ClientError:
        return False


def _wait_joined(cluster: Cluster, everybody: set[str], host: Host) -> None:
    def sees_everybody() -> Outcome[None]:
        peers = cluster.agent(host, CANTAL_PORT).get("/v1/peers", PeersAnswer).peers
        available = [peer for peer in peers if peer.available]
        missing = everybody - {host.name} - {peer.hostname for peer in available}
        for peer in available:
            if peer.hostname not in everybody:  # an older release announces a changed host name
                addresses = {address.rpartition(":")[0].strip("[]") for address in peer.addresses}
                missing -= {other.name for other in cluster.file.hosts if other.address in addresses}
        if not missing:
            return Done(None)
        silent = [f"{other.name} at {other.address}" for other in cluster.file.hosts if other.name in missing]
        remedy = (
            f"{host.address} gets no response from {', '.join(silent[:5])} on port {CANTAL_PORT}; "
            "see `journalctl -u cantal` there, or run `manor setup` again, which tries their addresses"
        )
        return Waiting(f"{host.login} to see the other nodes", remedy=remedy)

    wait_on_node(sees_everybody, Waiting("cantal", [host.login]), JOINED_WITHIN_S)


def _leader(cluster: Cluster, host: Host) -> bool:
    return cluster.agent(host).get("/v1/status", Status).leader is not None


def wait_on_node(check: Callable[[], Outcome[T]], awaited: Waiting, within_s: float, say: Say = to_stderr) -> T:
    """Repeat a check of a node that may be starting. Raises SetupFailed.

    While its requests or SSH calls fail, it waits for `awaited`.
    """

    def attempt(_waited_s: float) -> Outcome[T]:
        try:
            return check()
        except (ClientError, RemoteFailed) as error:
            return replace(awaited, remedy="; ".join(filter(None, [str(error), awaited.remedy])))

    return poll(attempt, within_s=within_s, say=say, error=SetupFailed)


def wait_until(is_done: Callable[[], bool], awaited: Waiting, within_s: float, say: Say = to_stderr) -> None:
    """Wait as `wait_on_node` does, for one thing."""
    wait_on_node(lambda: Done(None) if is_done() else awaited, awaited, within_s, say)
