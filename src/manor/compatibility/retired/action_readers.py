"""The scheduler's released functions that took an action as a document."""

from collections.abc import Mapping
from typing import Any, Final

from manor.model import actions
from manor.model.cluster_actions import AllowDomain, OperationAction, VolumeAction
from manor.model.role_state import ClusterState
from manor.model.rules.nodes import Node
from manor.verwalter.scheduler.roles.action_reader import read_cluster_action, read_role_action
from manor.verwalter.scheduler.roles.node_actions import NodeActions
from manor.verwalter.scheduler.roles.operator_actions import ActionRefused
from manor.verwalter.scheduler.roles.volume_actions import _dispatch
from manor.volumes.policy.actions import PinActions, VolumeActionRefused

Action = Mapping[str, Any]
VOLUME_ACTIONS: Final = tuple(kind.name() for kind in VolumeAction.__subclasses__())
OPERATION_ACTIONS: Final = tuple(kind.name() for kind in OperationAction.__subclasses__())
_ON_MEMBERS: Final = ("drain_node", "maintenance_node", "active_node", "forget_node")


def role_action(action: Any) -> Any:
    return read_role_action({**action, "role": ""}) if isinstance(action, Mapping) else action


def version_change(action: Any) -> Any:
    """Convert for `hazards_of_action`, which found no hazards in an invalid action."""
    try:
        return role_action(action)
    except ActionRefused:
        return actions.Action(role="")


def cluster_action(action: Any) -> Any:
    return read_cluster_action({**action, "role": "_cluster"}) if isinstance(action, Mapping) else action


def domain_action(action: Any) -> Any:
    return cluster_action({**action, "action": AllowDomain.name()}) if isinstance(action, Mapping) else action


def apply_to_cluster(cluster: ClusterState, nodes: Mapping[str, Node], action: Action, now: int) -> str:
    if action.get("action") not in _ON_MEMBERS:
        known = ", ".join(f"`{name}`" for name in _ON_MEMBERS)
        raise ActionRefused(f"unknown action `{action.get('action')}`; known are {known}")
    return NodeActions(cluster, nodes, {}, now).apply(cluster_action(action))


def apply_to_pins(self: PinActions, action: Action) -> str:
    if action.get("action") not in VOLUME_ACTIONS:
        raise VolumeActionRefused(f"unknown action `{action.get('action')}`")
    return _dispatch(self, cluster_action(action))
