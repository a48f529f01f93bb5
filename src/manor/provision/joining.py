"""Work on all nodes at once, and wait for them to join the cluster."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, Final, TypeVar

from manor.config.errors import ManorError
from manor.delivery.progress import Display
from manor.http.client import ClientError
from manor.provision.clusters import CANTAL_PORT, VERWALTER_PORT, Cluster, Host, RemoteFailed
from manor.provision.errors import SetupFailed, WireguardUnusable

T = TypeVar("T")

JOINED_WITHIN_S: Final = 180.0
LEADER_WITHIN_S: Final = 180.0
FAILURE_DETECTED_WITHIN_S: Final = 20.0
POLL_S: Final = 0.5


def in_parallel(work: Callable[[Any], T], items: Iterable[Any]) -> list[T]:
    """Call a function for all hosts at once; when all have finished, raise their errors together."""
    listed = list(items)
    with ThreadPoolExecutor(max(1, len(listed))) as pool:
        futures = [pool.submit(work, item) for item in listed]
    failures = [error for future in futures if isinstance(error := future.exception(), ManorError)]
    if failures:
        kind = WireguardUnusable if all(isinstance(error, WireguardUnusable) for error in failures) else SetupFailed
        raise kind("\n".join(map(str, failures)))
    return [future.result() for future in futures]


def wait_until_joined(cluster: Cluster, hosts: Sequence[Host], display: Display, *, leader: bool) -> None:
    """Wait until these nodes see all others and, if `leader` is set, a leader is elected."""
    everybody = {host.name for host in cluster.file.hosts}
    for host in hosts:
        display.node(host.login, "joining")
    in_parallel(partial(_wait_joined, cluster, everybody), hosts)
    if leader:
        wait_for(
            LEADER_WITHIN_S,
            f"{hosts[0].login}: the nodes see each other, but {hosts[0].address}:{VERWALTER_PORT} has no leader",
            lambda: _leader(cluster, hosts[0]),
        )


def has_leader(cluster: Cluster) -> bool:
    try:
        return cluster.any_agent().get("/v1/status")["leader"] is not None
    except ClientError:
        return False


def _wait_joined(cluster: Cluster, everybody: set[str], host: Host) -> None:
    missing = set[str]()

    def sees_everybody() -> bool:
        missing.clear()
        peers = cluster.agent(host, CANTAL_PORT).get("/v1/peers")["peers"]
        available = [peer for peer in peers if peer["available"]]
        missing.update(everybody - {host.name} - {peer["hostname"] for peer in available})
        for peer in available:
            if peer["hostname"] not in everybody:  # an older release announces a changed host name
                addresses = {address.rpartition(":")[0].strip("[]") for address in peer["addresses"]}
                missing.difference_update(other.name for other in cluster.file.hosts if other.address in addresses)
        return not missing

    try:
        wait_for(JOINED_WITHIN_S, f"{host.login}: cantal does not respond", sees_everybody)
    except SetupFailed:
        if not missing:
            raise
        silent = [f"{other.name} at {other.address}" for other in cluster.file.hosts if other.name in missing]
        raise SetupFailed(
            f"{host.login}: {host.address} gets no response from {', '.join(silent[:5])} on port {CANTAL_PORT}; "
            "see `journalctl -u cantal` there, or run `manor setup` again, which tries their addresses"
        ) from None


def _leader(cluster: Cluster, host: Host) -> bool:
    return cluster.agent(host).get("/v1/status")["leader"] is not None


def wait_for(within_s: float, what: str, condition: Callable[[], bool]) -> None:
    deadline, last = time.monotonic() + within_s, ""
    while True:
        try:
            if condition():
                return
        except (ClientError, RemoteFailed) as error:
            last = f"; {error}"
        if time.monotonic() > deadline:
            raise SetupFailed(f"{what} after {within_s:.0f} s{last}")
        time.sleep(POLL_S)
