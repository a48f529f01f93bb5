"""Cluster membership in `manor setup`: wait for nodes to join, and drain and remove a node."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, Final, TypeVar

import msgspec

from manor.cli.clusters import CANTAL_PORT, VERWALTER_PORT, Cluster, Host, RemoteFailed, act
from manor.config.errors import ManorError
from manor.delivery.progress import Display
from manor.http.client import Client, ClientError
from manor.provision.errors import SetupFailed
from manor.provision.members import record_removal

T = TypeVar("T")

JOINED_WITHIN_S: Final = 180.0
LEADER_WITHIN_S: Final = 180.0
FORGOTTEN_WITHIN_S: Final = 120.0
DRAINED_WITHIN_S: Final = 600.0
POLL_S: Final = 0.5


def in_parallel(work: Callable[[Any], T], items: Iterable[Any]) -> list[T]:
    """Call a function for all hosts at once; when all have finished, raise their errors together."""
    listed = list(items)
    with ThreadPoolExecutor(max(1, len(listed))) as pool:
        futures = [pool.submit(work, item) for item in listed]
    failures = [str(error) for future in futures if isinstance(error := future.exception(), ManorError)]
    if failures:
        raise SetupFailed("\n".join(failures))
    return [future.result() for future in futures]


def wait_until_joined(cluster: Cluster, hosts: Sequence[Host], display: Display, *, leader: bool) -> None:
    """Wait until these nodes see all others and, if `leader` is set, a leader is elected."""
    everybody = {host.name for host in cluster.file.hosts}
    for host in hosts:
        display.node(host.login, "joining")
    in_parallel(partial(_wait_joined, cluster, everybody), hosts)
    if leader:
        _wait(
            LEADER_WITHIN_S,
            f"no leader elected (is TCP and UDP port {VERWALTER_PORT} open?)",
            lambda: _leader(cluster, hosts[0]),
        )


def has_leader(cluster: Cluster) -> bool:
    try:
        return cluster.any_agent().get("/v1/status")["leader"] is not None
    except ClientError:
        return False


def _wait_joined(cluster: Cluster, everybody: set[str], host: Host) -> None:
    def missing() -> set[str]:
        peers = cluster.agent(host, CANTAL_PORT).get("/v1/peers")["peers"]
        return everybody - {host.name} - {peer["hostname"] for peer in peers if peer["available"]}

    _wait(
        JOINED_WITHIN_S,
        f"{host.login}: cannot reach all nodes (is TCP and UDP port {CANTAL_PORT} open?)",
        lambda: not missing(),
    )


def _leader(cluster: Cluster, host: Host) -> bool:
    return cluster.agent(host).get("/v1/status")["leader"] is not None


def _wait(within_s: float, what: str, condition: Callable[[], bool]) -> None:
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


def remove_node(cluster: Cluster, login: str, display: Display, *, dry_run: bool = False) -> None:
    """Drain a node, stop its daemons and remove it from the cluster. An unreachable node is only removed."""
    found = [host for host in cluster.file.hosts if login in (host.login, host.name, host.login.partition("@")[2])]
    if not found:
        names = ", ".join(host.login for host in cluster.file.hosts) or "none"
        raise SetupFailed(f"cluster `{cluster.name}` has no host {login}; its hosts are: {names}")
    host = found[0]
    if dry_run:
        display.node(host.login, "would be drained and removed")
        return
    others = Cluster(cluster.name, cluster.directory, msgspec.structs.replace(
        cluster.file, hosts=tuple(other for other in cluster.file.hosts if other is not host)
    ))  # fmt: skip
    try:
        cluster.remote(host).run("true", timeout_s=10)
        alive = True
    except RemoteFailed:
        alive = False
    if alive and others.file.hosts:
        display.node(host.login, "draining")
        agent = others.any_agent()
        _act(agent, "drain_node", host.name)
        _wait(DRAINED_WITHIN_S, f"{host.login}: not drained", lambda: _is_drained(agent, host.name))
    if alive:
        display.node(host.login, "stopping its daemons")
        cluster.remote(host).run(
            "systemctl disable --now --quiet verwalter lithos cantal\n"
            "rm -f /var/lib/manor-ingress/plan.json /var/lib/verwalter/services.json\n"
            "rm -f /etc/manor/cluster.key /etc/manor/tokens.yaml /etc/default/cantal /etc/default/verwalter"
        )
    if others.file.hosts:  # so that it no longer counts towards the quorum
        agent = others.any_agent()
        _wait(FORGOTTEN_WITHIN_S, f"{host.login}: still a member", lambda: _is_forgotten(agent, host.name))
    record_removal(cluster, host.name)  # last, so that an interrupted removal can be repeated
    display.node(host.login, "taken out" if alive else "forgotten")


def _act(agent: Client, action: str, node: str) -> None:
    answer = act(agent, role="_cluster", action=action, node=node)
    if not answer.get("ok"):
        raise SetupFailed(f"{action} {node}: {answer.get('error') or 'no response'}")


def _is_drained(agent: Client, node: str) -> bool:
    mode = (agent.get("/v1/nodes").get(node) or {}).get("mode") or {}
    return bool(mode.get("drained"))


def _is_forgotten(agent: Client, node: str) -> bool:
    """Try to remove the node; the leader refuses while it considers the node alive."""
    if node not in agent.get("/v1/nodes"):
        return True
    try:
        _act(agent, "forget_node", node)
    except SetupFailed:
        return False
    return True
