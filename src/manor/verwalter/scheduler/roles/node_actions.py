"""Operator actions on nodes. Removing and admitting one is here; modes and `forget` are in `operator_actions.py`.

`ClusterState.forgotten` holds host names and machine ids, and every node leaves those out of its quorum. A forgotten
machine stays out until it is admitted again, even if it runs.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from manor.model.role_state import ClusterState
from manor.model.rules.nodes import Node
from manor.verwalter.scheduler.roles.operator_actions import Action, ActionRefused, apply_to_cluster


@dataclass(frozen=True, slots=True)
class NodeActions:
    cluster: ClusterState
    nodes: Mapping[str, Node]
    outsiders: Mapping[str, str]  # host name -> machine id, of forgotten nodes that run
    now: int

    def apply(self, action: Action) -> str:
        """Apply an action on a node. Raises ActionRefused."""
        name, host = action.get("action"), str(action.get("node"))
        is_out = host in self.cluster.forgotten or host in self.outsiders
        if name in ("admit_node", "active_node") and is_out:
            return self._readmit(host)
        if name == "admit_node":
            return self._retire_former_ids(self._member(host))
        if name == "remove_node" and is_out:  # a leader that removes itself may resign before it responds
            return f"{host} is removed"
        if name == "remove_node":
            return self._remove(self._member(host), abandon_volumes=action.get("abandon_volumes") is True)
        return apply_to_cluster(self.cluster, self.nodes, action, self.now)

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
