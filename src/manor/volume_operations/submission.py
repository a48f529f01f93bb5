"""Submit a move, restore or load to the cluster, and follow it. The nodes finish it whatever happens to the command."""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Final

import msgspec

from manor.backup.model import STORED
from manor.client.connection import act
from manor.config.errors import ManorError
from manor.delivery.retry import retrying
from manor.features import Feature
from manor.http.client import Client, ClientError
from manor.model.responses import NodeInfo
from manor.provision.calls import Call
from manor.provision.remote import Remote
from manor.transfer.order import Content, Order, Peer
from manor.trust.keys import KEY_BYTES
from manor.volume_operations.runs import await_runs
from manor.volumes.operation import Operation, Phase, Step, read_operations, running_on
from manor.volumes.pin import read_pins

_START: Final[Call[Order, str]] = Call(
    name="start-transfer", response=str, needs=Feature.TRANSFERS, older=lambda _: ["manor.transfer.launcher", "start"]
)
_POLL_S: Final = 0.25
_VISIBLE_WITHIN_S: Final = 60.0
_REPORTED_WITHIN_S: Final = 60.0
_QUIET_S: Final = 5.0
_ACTIVITIES: Final[dict[int, str]] = {
    Phase.PREPARING: "copying the data",
    Phase.STOPPING: "stopping the services",
    Phase.SEALING: "completing the copy",
    Phase.COMMITTING: "waiting for a majority of the nodes",
    Phase.ABORTING: "giving up",
    Phase.SWAPPING: "swapping the volumes",
    Phase.CLEANING: "starting the services",
}


def describe(operation: Operation) -> str:
    subject = f"{', '.join(operation.volumes)}: {operation.reason}"
    if operation.phase == Phase.FAILED:
        return f"{subject} has failed, and nothing was changed: {operation.error}"
    if operation.phase != Phase.DONE:
        return f"{subject} is under way: {_ACTIVITIES.get(operation.phase, 'working')}"
    if waiting := _unswapped(operation):
        return f"{subject} is incomplete ({operation.error}); {', '.join(waiting)} waits until its node has finished"
    return f"{subject} is complete"


def describe_undo(key: str, node: str, kept: str) -> str:
    return f"the previous content is kept; to go back: manor volumes load {key} {node}:{kept}"


def has_succeeded(operation: Operation) -> bool:
    return operation.phase == Phase.DONE and not _unswapped(operation)


def _unswapped(operation: Operation) -> list[str]:
    return sorted(set(operation.volumes) - {*operation.swapped, *operation.deferred})


@dataclass(frozen=True, slots=True)
class Operations:
    """Methods raise ManorError."""

    agent: Client
    remote: Callable[[str], Remote]
    say: Callable[[str], None]

    def are_available(self, steps: Collection[Step] = ()) -> bool:
        """Return whether every node knows operations, since any may become the leader, and a majority can store them.

        A node without a report is awaited, not taken for an old one: after an election, no node has reported yet.
        Refuses if one that stays silent has a volume of these steps, or is to get it.
        """
        known = self._await_reports()
        self._require_reports(_unreported(known), steps)
        nodes = known.values()
        alive = [node for node in nodes if node.state != "dead"]
        can_store = 2 * sum("disk" not in node.errors for node in nodes) > len(nodes)
        return can_store and all(node.report and node.report.volume_operations is not None for node in alive)

    def _await_reports(self) -> dict[str, NodeInfo]:
        began = time.monotonic()
        is_announced = False
        nodes = self._nodes()
        while (silent := _unreported(nodes)) and time.monotonic() - began < _REPORTED_WITHIN_S:
            if not is_announced and time.monotonic() - began >= _QUIET_S:
                self.say(f"waiting for verwalter on {', '.join(silent)} to report")
                is_announced = True
            time.sleep(_POLL_S)
            nodes = self._nodes()
        return nodes

    def _require_reports(self, silent: Collection[str], steps: Collection[Step]) -> None:
        if not silent or not steps:
            return
        pins = read_pins(retrying(lambda: self.agent.get("/v1/schedule"))["data"])
        holders = {pins[step.volume].host for step in steps if step.volume in pins}
        involved = holders | {step.target for step in steps}
        if names := ", ".join(sorted(involved.intersection(silent))):
            raise ManorError(
                f"verwalter on {names} does not report, so no volume was changed; "
                "see `manor status`, or run `systemctl start verwalter` there, and repeat this"
            )

    def read(self) -> dict[str, Operation]:
        return read_operations(retrying(lambda: self.agent.get("/v1/schedule"))["data"])

    def resume(self, request: str) -> Operation | None:
        """Follow the running operation that an interrupted command with the same request has submitted."""
        for id, operation in self.read().items():
            if operation.request == request and not operation.has_ended and operation.phase != Phase.ABORTING:
                self.say(f"{operation.reason} is already under way")
                return self.follow(id)
        return None

    def finish_moves_from(self, node: str) -> list[Operation]:
        """Follow the moves off a node that is to be removed, and return them.

        Refuses while the node receives data, which would leave with it.
        """
        running = {id: one for id, one in self.read().items() if node in one.nodes and not one.has_ended}
        for operation in running.values():
            if any(step.target == node for step in operation.steps):
                raise ManorError(operation.busy_message)
        for id, operation in running.items():
            self.say(f"{operation.reason} is already under way")
            self.follow(id)
        return list(running.values())

    def require_idle(self, volumes: Iterable[str]) -> None:
        operations = self.read()
        if (id := running_on(volumes, operations)) is not None:
            raise ManorError(operations[id].busy_message)

    def run(self, operation: Operation, contents: Mapping[str, Content]) -> Operation:
        await_runs(self.agent, operation.volumes, self.say)
        id = secrets.token_hex(8)
        key = secrets.token_bytes(KEY_BYTES)
        snapshots = filter(None, (content.snapshot for content in contents.values()))
        involved = {*operation.nodes, *(snapshot.node for snapshot in snapshots if snapshot.method == STORED)}
        nodes = self._nodes()
        if unknown := involved - nodes.keys():
            raise ManorError(f"unknown node `{min(unknown)}`; known are {', '.join(nodes)}")
        peers = {name: Peer(id=nodes[name].id, address=_url_host(nodes[name].address or name)) for name in involved}
        for node in operation.nodes:
            order = Order(id=id, node=node, steps=operation.steps, contents=dict(contents), peers=peers, key=key)
            _START(self.remote(node), order)
        self._act("start_volume_operation", id, operation=msgspec.to_builtins(operation))
        self.say("the nodes carry this out, also if this command ends")
        return self.follow(id)

    def cancel(self, id: str) -> Operation:
        self._act("cancel_volume_operation", id)
        return self._wait(id)

    def follow(self, id: str) -> Operation:
        operation = self._wait(id)
        for step in operation.steps:
            if step.volume in operation.kept:
                self.say(describe_undo(step.volume, step.target, operation.kept[step.volume]))
        if not has_succeeded(operation):
            raise ManorError(describe(operation))
        return operation

    def _wait(self, id: str) -> Operation:
        shown = None
        seen_at = time.monotonic()
        while time.monotonic() - seen_at < _VISIBLE_WITHIN_S:
            try:
                operation = self.read().get(id)
            except ClientError as error:
                raise ManorError(f"{error}; the nodes go on, and `manor volumes wait NAME` shows the result") from error
            if operation is not None:
                seen_at = time.monotonic()
                if operation.has_ended:
                    return operation
                if operation.phase != shown:
                    shown = operation.phase
                    self.say(f"{', '.join(operation.volumes)}: {_ACTIVITIES.get(shown, 'working')}")
            time.sleep(_POLL_S)
        raise ManorError("the leader no longer knows the operation; see `manor volumes`, and repeat the command")

    def _nodes(self) -> dict[str, NodeInfo]:
        return msgspec.convert(retrying(lambda: self.agent.get("/v1/nodes")), dict[str, NodeInfo])

    def _act(self, action: str, id: str, **fields: object) -> None:
        response = act(self.agent, role="_cluster", action=action, id=id, **fields)
        if not response.get("ok"):
            raise ManorError(response.get("error") or "the cluster's scheduler does not manage volumes")


def _unreported(nodes: Mapping[str, NodeInfo]) -> list[str]:
    return [name for name, node in nodes.items() if node.state != "dead" and node.report is None]


def _url_host(address: str) -> str:
    return f"[{address}]" if address.count(":") > 1 and not address.startswith("[") else address
