"""Prove that nodes work, by running lithos' self-test on them in step.

lock and describe -> plan -> start a container on each -> probe each other -> hang up, which removes it all

Nodes are tested in groups of up to five. Each starts its container through lithos' `instance/start.py`, under the
supervisor's AppArmor profile. The test's services are merged into the node's service map
(`network/temporary_services.py`), so they use the real table and tunnel. The end of the input removes everything; if
the process is killed, a watchdog does. Timeouts grow with the nodes' load.
"""

from __future__ import annotations

import contextlib
import math
import subprocess
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final, TypeVar

import msgspec

from manor.config.errors import visible
from manor.config.findings import warning_line
from manor.config.program_errors import last_errors
from manor.deploy.client.wait import Done, Waiting, poll
from manor.deploy.provision.clusters import Cluster, Host
from manor.deploy.provision.errors import SetupFailed
from manor.deploy.provision.joining import has_leader
from manor.deploy.provision.proof_plan import agreeing_nodes, plan_services, split_into_groups
from manor.http.client import ClientError
from manor.image_delivery.progress import Display
from manor.lithos.self_test.protocol import Check, CheckResult, Describe, Outcome, Probe, Request, Result, Start, View
from manor.model.names import name_nodes
from manor.model.network.allocation import routable_ipv4
from manor.model.responses import NodeInfo

T = TypeVar("T")

NODES_LEAST: Final = 3  # fewer are joined by other members, as their peers
GROUPS_AT_ONCE: Final = 8
AGREED_WITHIN_S: Final = 20.0  # a node that has just joined or booted is not in every service map yet
POLL_S: Final = 0.2


def prove_nodes(cluster: Cluster, hosts: Sequence[Host], display: Display) -> None:
    """Test these members, and show the warnings and what was skipped. Raises SetupFailed with every failure."""
    for host in hosts:
        display.node(host.login, "testing")
    nodes_with: dict[CheckResult, list[str]] = defaultdict(list)
    for name, findings in run_self_test(cluster, hosts).items():
        for finding in findings:
            nodes_with[finding].append(name)
    failures = []
    for finding, names in nodes_with.items():
        line = visible(f"{name_nodes(names)}: {finding.text}")
        if finding.outcome is Outcome.FAILED:
            failures.append(line)
        else:
            display.say(warning_line(line) if finding.outcome is Outcome.WARNING else f"note: {line}")
    if failures:
        raise SetupFailed("\n".join([*failures, f"`manor doctor --cluster {cluster.name}` repeats this self-test"]))


def run_self_test(cluster: Cluster, hosts: Sequence[Host]) -> dict[str, list[CheckResult]]:
    """Return what did not pass, by node name. That includes other members, which join a few nodes as peers."""
    peers, findings = _choose_peers(cluster, hosts)
    everybody = {host.name: host for host in (*hosts, *peers)}
    words = "lithos_cmd --self-test"

    def test(group: Sequence[str]) -> dict[str, list[CheckResult]]:
        commands = {name: cluster.remote(everybody[name].login).command(words) for name in group}
        addresses = {name: routable_ipv4(everybody[name].address) for name in group}
        return run_group(
            commands, addresses, only_peers={peer.name for peer in peers}, has_leader=lambda: has_leader(cluster)
        )

    pool = ThreadPoolExecutor(GROUPS_AT_ONCE)
    try:
        for found in pool.map(test, split_into_groups(list(everybody))):
            findings |= found
    finally:
        pool.shutdown(wait=False, cancel_futures=True)
    return findings


def _choose_peers(cluster: Cluster, hosts: Sequence[Host]) -> tuple[list[Host], dict[str, list[CheckResult]]]:
    tested = {host.name for host in hosts}
    others = [host for host in cluster.file.hosts if host.address and host.name not in tested]
    if not others or not 0 < len(hosts) < NODES_LEAST:
        return [], {}
    down = []
    with contextlib.suppress(ClientError):  # SSH will tell
        nodes = cluster.agent(hosts[0]).get("/v1/nodes?brief=1", dict[str, NodeInfo])
        down = [host.name for host in others if host.name in nodes and nodes[host.name].state == "dead"]
    peers = [host for host in others if host.name not in down][: NODES_LEAST - len(hosts)]
    return peers, {name: [_skipped("not tested as a peer: it is dead")] for name in down}


def _skipped(text: str) -> CheckResult:
    return CheckResult(Check.NETWORK, Outcome.SKIPPED, text)


def run_group(
    commands: Mapping[str, Sequence[str]],
    addresses: Mapping[str, str | None],
    only_peers: Iterable[str] = (),
    has_leader: Callable[[], bool] = lambda: False,
) -> dict[str, list[CheckResult]]:
    """Test nodes against each other. `commands` run `lithos_cmd --self-test` on each.

    A deployment can change the service map under the test, so a failure in that case is tried again.
    """
    for _ in range(2):
        with contextlib.closing(_Group(commands, addresses, set(only_peers), has_leader)) as group:
            if group.run():
                break
    return group.findings


class _Connection:
    def __init__(self, command: Sequence[str]) -> None:
        self._errors = tempfile.TemporaryFile()  # noqa: SIM115  # not a pipe, which a shared ssh would keep open
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=self._errors)
        assert self._process.stdin is not None and self._process.stdout is not None
        self._requests, self._responses = self._process.stdin, self._process.stdout

    def send(self, request: Request) -> None:
        with contextlib.suppress(BrokenPipeError):  # `receive` notices
            self._requests.write(msgspec.json.encode(request) + b"\n")
            self._requests.flush()

    def receive(self, kind: type[T]) -> T:
        """Read the next response. Raises DecodeError, also if the command has exited."""
        return msgspec.json.decode(self._responses.readline(), type=kind)

    def hang_up(self) -> None:
        with contextlib.suppress(BrokenPipeError):
            self._requests.close()

    def wait(self) -> tuple[int, str]:
        """Return the exit status and the last error message."""
        self.hang_up()
        with self._errors, self._responses:
            status = self._process.wait()
            self._errors.seek(0)
            last_line = last_errors(self._errors.read())
        return status, last_line or f"exit status {status}"


class _Group:
    def __init__(
        self,
        commands: Mapping[str, Sequence[str]],
        addresses: Mapping[str, str | None],
        only_peers: set[str],
        has_leader: Callable[[], bool],
    ) -> None:
        self.findings: dict[str, list[CheckResult]] = {name: [] for name in commands if name not in only_peers}
        self._addresses = addresses
        self._only_peers = only_peers
        self._has_leader = has_leader
        self._connections = {name: _Connection(command) for name, command in commands.items()}

    def close(self) -> None:
        for connection in self._connections.values():
            connection.hang_up()
        for name, connection in self._connections.items():
            status, error = connection.wait()
            if status != 0:
                self._note(
                    name, CheckResult(Check.CONTAINER, Outcome.WARNING, f"the self-test did not clean up: {error}")
                )

    def run(self) -> bool:
        """Return whether the findings are conclusive."""
        views, together = self._wait_for_agreement()
        started = self._exchange(views, lambda name: self._plan(name, views, together), Result)
        for name, result in started.items():
            self._note(name, *result.findings)
        addresses = {name: result.address for name, result in started.items() if result.address}
        probe = Probe(addresses, _patience_s(views))
        results = self._exchange(addresses, lambda _: probe, Result)
        results |= self._exchange(_failed(results), lambda _: probe, Result)  # a peer may have stalled
        for name, result in results.items():
            self._note(name, *result.findings)
        return not _failed(results) or all(_is_same_map(views[name], view) for name, view in self._describe().items())

    def _describe(self) -> dict[str, View]:
        """Request each node's view, one at a time in the order of names.

        The first request takes the node's lock, and two clients must not deadlock.
        """
        views: dict[str, View] = {}
        for name in sorted(self._connections):
            views |= self._exchange([name], lambda _: Describe(list(self._addresses)), View)
        return views

    def _wait_for_agreement(self) -> tuple[dict[str, View], list[str]]:
        def check(waited_s: float) -> Done[tuple[dict[str, View], list[str]]] | Waiting:
            views = self._describe()
            able = {name: view for name, view in views.items() if view.no_network is None and self._addresses[name]}
            together = agreeing_nodes(able, self._addresses)
            if len(able) in (1, len(together)) or waited_s > AGREED_WITHIN_S + 3 * _patience_s(views):
                return Done((views, together))
            return Waiting("the current service map", able.keys() - set(together))

        return poll(check, within_s=math.inf, every_s=POLL_S)

    def _plan(self, name: str, views: Mapping[str, View], together: Sequence[str]) -> Start:
        if reason := views[name].no_network:
            self._note(name, _skipped(f"the network is not tested: {reason}"))
            return Start(None)
        has_peers = any(other != name and view.no_network is None for other, view in views.items())
        if name not in together and has_peers:
            address = self._addresses[name]
            reason = (
                f"their service maps do not agree that it is up at {address}" if address else "it has no IPv4 address"
            )
            outcome = Outcome.FAILED if address and self._has_leader() else Outcome.WARNING  # a leader updates maps
            self._note(name, CheckResult(Check.NETWORK, outcome, f"not tested against other nodes: {reason}"))
        members = together if name in together else [name]
        services = plan_services({member: views[member] for member in members}, self._addresses)
        return Start(msgspec.structs.replace(services, node=name))

    def _exchange(self, names: Iterable[str], request_for: Callable[[str], Request], kind: type[T]) -> dict[str, T]:
        """Send each node its request, and return the responses by node.

        A node that does not respond leaves the group, with a finding.
        """
        connections = {name: self._connections[name] for name in names}
        for name, connection in connections.items():
            connection.send(request_for(name))
        responses = {}
        for name, connection in connections.items():
            try:
                responses[name] = connection.receive(kind)
            except msgspec.DecodeError:
                _, error = self._connections.pop(name).wait()
                self._note(name, CheckResult(Check.CONTAINER, Outcome.FAILED, f"the self-test stopped: {error}"))
        return responses

    def _note(self, name: str, *findings: CheckResult) -> None:
        """Record a node's findings.

        A mere peer's own faults say nothing about the tested nodes, unlike its failure to reach one of them.
        """
        for finding in findings:
            if name not in self._only_peers or (finding.peer and finding.peer not in self._only_peers):
                self.findings.setdefault(name, []).append(finding)
            elif finding.check in (Check.CONTAINER, Check.NETWORK):
                self.findings.setdefault(name, []).append(_skipped(f"not tested as a peer: {finding.text}"))


def _patience_s(views: Mapping[str, View]) -> float:
    return max((view.patience_s for view in views.values()), default=0)


def _failed(results: Mapping[str, Result]) -> list[str]:
    outcomes = {name: {finding.outcome for finding in result.findings} for name, result in results.items()}
    return [name for name in outcomes if Outcome.FAILED in outcomes[name]]


def _is_same_map(before: View, after: View) -> bool:
    return msgspec.structs.replace(before, patience_s=after.patience_s) == after
