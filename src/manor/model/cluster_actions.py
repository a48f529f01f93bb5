"""The actions on nodes, domains and volumes. Each sets a state, so it does no harm if it arrives twice."""

from __future__ import annotations

from typing import Final

from manor.model.actions import Action
from manor.model.schedule import found_at
from manor.model.volumes.operation import Operation, OperationId

_CLUSTER: Final = "_cluster"


class ClusterAction(Action, frozen=True, kw_only=True):
    role: str = _CLUSTER

    @classmethod
    def matches(cls, document: object) -> bool:
        """Return whether a document requests this action, whether or not its other fields are valid."""
        return (found_at(document, "role"), found_at(document, "action")) == (_CLUSTER, cls.name())


class AllowDomain(ClusterAction, frozen=True, kw_only=True, tag="allow_domain"):
    """Let a project serve a domain below another's wildcard. Without a project, revoke that."""

    domain: str
    project: str | None


class NodeAction(ClusterAction, frozen=True, kw_only=True):
    node: str
    # A time is in ms since 1970, or a text such as `1h` or `2027-01-01T12:00Z`.
    deadline: int | str | None = None
    until: int | str | None = None


class DrainNode(NodeAction, frozen=True, tag="drain_node"):
    """Move the instances away. Those that are left at the `deadline` are stopped."""


class MaintainNode(NodeAction, frozen=True, tag="maintenance_node"):
    """Put a node in maintenance mode, `until` a time or until it is activated."""


class ActivateNode(NodeAction, frozen=True, tag="active_node"):
    """End a drain or maintenance mode, or admit a forgotten node."""


class ForgetNode(NodeAction, frozen=True, tag="forget_node"):
    """Take a node that is down out of the quorum."""


class RemoveNode(NodeAction, frozen=True, kw_only=True, tag="remove_node"):
    """Take a drained node that still runs out of the quorum."""

    abandon_volumes: bool


class AdmitNode(NodeAction, frozen=True, tag="admit_node"):
    """Admit a forgotten node, or forget the former ids of a reinstalled one."""


MODE_ACTIONS: Final[dict[str, type[NodeAction]]] = {
    "drain": DrainNode,
    "maintenance": MaintainNode,
    "active": ActivateNode,
}


class VolumeAction(ClusterAction, frozen=True, kw_only=True):
    """The base of the actions on one volume. All their fields are strings, and a flag is set unless it is empty."""

    volume: str
    # The command's id. A locked volume refuses other commands.
    id: str = ""
    node: str = ""


class CheckVolumeMove(VolumeAction, frozen=True, tag="check_volume_move"):
    """Query which volumes would move to `node` together, and whether their services fit there."""


class LockVolume(VolumeAction, frozen=True, kw_only=True, tag="lock_volume"):
    """Stop the volume's services for the time of a lease."""

    reason: str
    replaces_data: str


class RenewVolumeLock(VolumeAction, frozen=True, tag="renew_volume_lock"):
    """Extend a lease, unless it has expired."""


class UnlockVolume(VolumeAction, frozen=True, kw_only=True, tag="unlock_volume"):
    """Start the services again. The volume may have moved to `node`, or been `filled` with other data."""

    filled: str = ""


class ForgetVolume(VolumeAction, frozen=True, tag="forget_volume"):
    """Drop the pin of an unused volume, so that the nodes may delete it."""


class PromoteVolume(VolumeAction, frozen=True, tag="promote_volume"):
    """Make the stale copy on `node` the live one."""


class NoteVolumeSave(VolumeAction, frozen=True, kw_only=True, tag="note_volume_save"):
    """Record where a copy was saved, and its size in bytes."""

    place: str
    size: str


class PinVolume(VolumeAction, frozen=True, tag="pin_volume"):
    """Choose the `node` of a volume that is restored before its project is deployed."""


class PinVolumeForDump(VolumeAction, frozen=True, tag="pin_volume_for_dump"):
    """Choose the `node` of a volume that a dump will fill."""


class MoveReplicatedVolume(VolumeAction, frozen=True, tag="move_replicated_volume"):
    """Attach a replicated volume to `node`."""


class AbandonReplicatedVolume(VolumeAction, frozen=True, tag="abandon_replicated_volume"):
    """Give up the replicated data."""


class OperationAction(ClusterAction, frozen=True, kw_only=True):
    id: OperationId


class StartVolumeOperation(OperationAction, frozen=True, kw_only=True, tag="start_volume_operation"):
    operation: Operation


class CancelVolumeOperation(OperationAction, frozen=True, tag="cancel_volume_operation"):
    """Cancel an operation, unless its volumes are being swapped."""
