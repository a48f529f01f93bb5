"""The released functions that sent an action given as keywords."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final

from manor.client import changes
from manor.client.connection import Connection
from manor.http.client import Client
from manor.model.actions import Action, VersionChange
from manor.model.cluster_actions import AdmitNode, AllowDomain, CheckVolumeMove

if TYPE_CHECKING:
    from manor.demo.example_site import GuestBook
    from manor.volume_operations.access import VolumeAccess

ALLOW_DOMAIN: Final = AllowDomain.name()
UPDATES: Final = {
    "start": "start_update",
    "force": "force_version",
    **{name: name for name in ("pause", "resume", "revert", "proceed", "rollback")},
}


def _untyped(base: Any, fields: dict[str, Any]) -> Any:
    """Return a subclass of an action whose document has any further fields, as a custom scheduler may expect.

    `base` only lends its fields. It is never NodeAction or VolumeAction, whose direct subclasses the scheduler accepts.
    """

    def to_document(self: Action) -> dict[str, Any]:
        typed = {key: value for key, value in base.to_document(self).items() if key != "action" and value is not None}
        return {**typed, **fields}

    return type(base)("UntypedAction", (base,), {"to_document": to_document}, tag=str(fields.get("action")))


def act_on_connection(self: Connection, **action: Any) -> dict[str, Any]:
    return self._send_action(action) or {}


def act(agent: Client, **action: Any) -> dict[str, Any]:
    return act_on_connection(Connection(agent), **action)


def send_action(agent: Client, role: str, **action: object) -> None:
    from manor.deployment.execute.updates import apply_action

    apply_action(Connection(agent), _untyped(Action, action)(role=role))


def send_checked_action(
    agent: Client,
    role: str,
    accepted: Sequence[str],
    confirm: Callable[[list[str]], None],
    change: str,
    **action: object,
) -> None:
    from manor.deployment.execute.updates import change_version

    while unseen := change_version(Connection(agent), _untyped(VersionChange, action)(role=role), accepted, change):
        confirm(unseen)
        accepted = [*accepted, *unseen]


def empty_option(services: Sequence[str]) -> dict[str, list[str]]:
    return {"allow_empty": list(services)} if services else {}


def node_action(agent: Client, action: str, node: str, **fields: object) -> str:
    from manor.cli.nodes.removal import change_node

    return change_node(agent, _untyped(AdmitNode, {"action": action, **fields})(node=node))


def act_on_volume(self: VolumeAccess, action: str, key: str, **fields: str) -> str:
    return str(self.apply(_untyped(CheckVolumeMove, {"action": action, **fields})(volume=key)).message)


def unlock(self: VolumeAccess, key: str, **fields: str) -> None:
    act_on_volume(self, "unlock_volume", key, **fields)
    changes.forget(f"lock of {key}")


def act_on_site(self: GuestBook, **action: object) -> None:
    self.apply(_untyped(Action, action)(role=None))
