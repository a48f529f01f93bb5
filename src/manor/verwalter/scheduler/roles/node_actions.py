"""Apply the actions on nodes: change a mode, and forget, remove or admit a node.

`ClusterState.forgotten` holds host names and machine ids, and every node leaves those out of its quorum. A forgotten
machine stays out until it is admitted again, even if it runs.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime

import msgspec

from manor.config.units import parse_duration
from manor.model.cluster_actions import (
    ActivateNode,
    AdmitNode,
    DrainNode,
    ForgetNode,
    MaintainNode,
    NodeAction,
    RemoveNode,
)
from manor.model.role_state import ClusterState, Mode
from manor.model.rules.nodes import Node
from manor.verwalter.scheduler.roles.operator_actions import ActionRefused


@dataclass(frozen=True, slots=True)
class NodeActions:
    cluster: ClusterState
    nodes: Mapping[str, Node]
    outsiders: Mapping[str, str]  # host name -> machine id, of forgotten nodes that run
    now: int

    def apply(self, action: NodeAction) -> str:
        """Apply an action on a node. Raises ActionRefused."""
        host = action.node
        if host in self.cluster.forgotten or host in self.outsiders:
            if isinstance(action, AdmitNode | ActivateNode):
                return self._readmit(host)
            # A leader that removes itself may resign before it responds.
            if isinstance(action, RemoveNode):
                return f"{host} is removed"
        node = self._member(host)
        match action:
            case AdmitNode():
                return self._retire_former_ids(node)
            case RemoveNode():
                return self._remove(node, abandon_volumes=action.abandon_volumes)
            case ForgetNode():
                return self._forget(node)
            case DrainNode():
                mode = Mode(mode="drain", ts=self.now, until_ts=_time(action.deadline, self.now), by=action.by)
            case MaintainNode():
                mode = Mode(mode="maintenance", ts=self.now, until_ts=_time(action.until, self.now), by=action.by)
            case _:
                mode = Mode(mode="active", ts=self.now, by=action.by)
        self.cluster.modes = dict(sorted({**self.cluster.modes, host: mode}.items()))
        return f"{host} is {'active' if mode.mode == 'active' else f'in {mode.mode}'}"

    def _forget(self, node: Node) -> str:
        if node.state in ("alive", "unmanaged"):
            raise ActionRefused(f"{node.host} is alive; stop its verwalter first, or use `manor node remove`")
        self.cluster.forget(node.names, self.now)
        if volumes := ", ".join(self.cluster.volumes_on(node.host)):
            return f"{node.host} is forgotten; the services of {volumes} wait until you restore the data"
        return f"{node.host} is forgotten"

    def _member(self, host: str) -> Node:
        if host not in self.nodes:
            raise ActionRefused(f"unknown node `{host}`; known are {', '.join(self.nodes)}")
        return self.nodes[host]

    def _remove(self, node: Node, *, abandon_volumes: bool) -> str:
        """Forget a node that still runs, so that its own vote counts for the change."""
        if (volumes := self.cluster.volumes_on(node.host)) and not abandon_volumes:
            raise ActionRefused(f"{node.host} has the volumes {', '.join(volumes)}; move them first")
        mode = self.cluster.modes.get(node.host)
        if mode is None or not mode.drained:
            raise ActionRefused(f"{node.host} is not drained")
        others = [other for other in self.nodes.values() if other is not node]
        if 2 * sum(other.state == "alive" for other in others) <= len(others):
            down = [other.host for other in others if other.state != "alive"]
            remedy = f"start {', '.join(down)}, or if gone for good, run `manor node forget {' '.join(down)}`"
            raise ActionRefused(
                f"without {node.host}, no majority of the nodes is alive; {remedy if down else 'add a node'}"
            )
        self.cluster.forget(node.names, self.now)
        return f"{node.host} is removed"

    def _readmit(self, host: str) -> str:
        if host not in self.outsiders:  # a silent member could cost the cluster its majority
            raise ActionRefused(f"{host} was forgotten and is not running; `manor setup {host}` adds it again")
        self.cluster.admit((host, self.outsiders[host]), self.now)
        return f"{host} is a member again"

    def _retire_former_ids(self, node: Node) -> str:
        """Forget a node's former ids.

        A reinstalled machine has a new id, and its old one would count towards the quorum for ever.
        """
        if node.state != "alive":
            raise ActionRefused(f"{node.host} is {node.state}")
        self.cluster.forget(node.former_ids, self.now)
        return f"{node.host} is a member"


def _time(value: int | str | None, now: int) -> int | None:
    """Parse a time into ms since 1970: such a number, `1h` from now, or `2027-01-01T12:00Z`."""
    if not isinstance(value, str):
        return value
    try:
        return now + int(parse_duration(value) * 1000)
    except (ValueError, OverflowError):
        pass
    try:
        moment = datetime.fromisoformat(value)
    except ValueError:
        raise ActionRefused(f"`{value}` is not a time; for example `1h` or `2027-01-01T12:00Z`") from None
    return int((moment if moment.tzinfo else moment.replace(tzinfo=UTC)).timestamp() * 1000)


def update_node_modes(cluster: ClusterState, busy: set[str], now: int, say: Callable[[str], None]) -> None:
    """End expired maintenance, and record which draining nodes are empty."""
    for host, mode in list(cluster.modes.items()):
        if mode.mode == "maintenance" and mode.until_ts is not None and now >= mode.until_ts:
            cluster.modes[host] = Mode(mode="active", ts=now)
            say(f"{host} is active again")
        elif mode.mode == "drain" and mode.drained != (host not in busy):
            cluster.modes[host] = msgspec.structs.replace(mode, drained=host not in busy)
            say(f"{host} is {'empty' if host not in busy else 'no longer empty'}")
