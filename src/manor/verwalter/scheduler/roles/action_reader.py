"""Read an action's document into its struct.

Users write actions by hand, so each field is converted by itself, and a refusal names the field. Unknown fields are
ignored. For a value of the wrong type, each family of actions has a fallback, which refuses it or substitutes another.
A bad name or count is passed on as text, because its handler knows the valid ones and lists them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, NoReturn, TypeVar

import msgspec

from manor.model import cluster_actions
from manor.model.actions import Action, AllowOutbound, SetMaintenance, StartQuietly, VersionChange
from manor.model.allowed_domains import is_exact_domain
from manor.model.cluster_actions import AllowDomain, NodeAction, OperationAction, VolumeAction
from manor.model.ingress.maintenance import PAGE_BYTES_MAX
from manor.verwalter.scheduler.roles.operator_actions import HANDLERS, ActionRefused

_A = TypeVar("_A", bound=Action)
_Fallback = Callable[[str, Any, msgspec.ValidationError], object]

_EXPECTED: Final = {
    "accepted_hazards": "a list: empty, or the `hazards` of an earlier response",
    "allow_empty": "a list of daemons",
    "args": "a list of strings",
    "counts": 'an object such as {"web": 3, "worker": "auto"}',
    "deployment": "an object with a `version`",
    "domain": "a domain in lower case, without a wildcard",
    "last_unchanged": "a whole number",
    "on": "true or false",
    "page": f"a text of at most {PAGE_BYTES_MAX} bytes",
    "project": "a string, or null to revoke the domain",
    "replaces": "a list of versions",
}


class _SharedFields(VersionChange, frozen=True, kw_only=True):
    """The fields that must have their types in every action on a role, even in one that does not use them."""

    daemon: str | None
    version: str | None
    command: str | None
    node: str | None


def read_role_action(document: Mapping[str, Any]) -> Action:
    """Read an action on a role. Raises ActionRefused."""
    kind = _find_kind(document, HANDLERS) or _refuse_unknown(document, HANDLERS)
    _convert(document, _SharedFields, _role_fallback)
    action = _convert(document, kind, _role_fallback)
    if isinstance(action, SetMaintenance) and len((action.page or "").encode()) > PAGE_BYTES_MAX:
        _refuse_field("page")
    return action


def read_quiet_action(document: Mapping[str, Any]) -> AllowOutbound | StartQuietly | None:
    """Read an action on a quiet copy, or return None for any other. Raises ActionRefused."""
    if document.get("action") == StartQuietly.name():
        return _convert(document, StartQuietly, _role_fallback)
    return _convert(document, AllowOutbound, _role_fallback) if document.get("action") == AllowOutbound.name() else None


def read_cluster_action(document: Mapping[str, Any]) -> AllowDomain | NodeAction | VolumeAction | OperationAction:
    """Read an action on a node, a domain or a volume. Raises ActionRefused."""
    if on_node := _find_kind(document, NodeAction.__subclasses__()):
        return _convert(document, on_node, _node_fallback)
    if on_volume := _find_kind(document, VolumeAction.__subclasses__()):
        return _convert(document, on_volume, _volume_fallback)
    if on_operation := _find_kind(document, OperationAction.__subclasses__()):
        return _convert(document, on_operation, _refuse_operation)
    if not AllowDomain.matches(document):
        _refuse_unknown(document, [*cluster_actions.MODE_ACTIONS.values(), cluster_actions.ForgetNode])
    action = _convert(document, AllowDomain, _refuse_field)
    if not is_exact_domain(action.domain):
        _refuse_field("domain")
    return action


def _find_kind(document: Mapping[str, Any], kinds: Iterable[type[_A]]) -> type[_A] | None:
    return next((kind for kind in kinds if kind.name() == document.get("action")), None)


def _convert(document: Mapping[str, Any], kind: type[_A], fallback: _Fallback) -> _A:
    """Build the struct. A required field that is missing is read as null."""
    document = {**document, "by": str(document.get("by") or "")}
    values: dict[str, Any] = {}
    for field in msgspec.structs.fields(kind):
        if field.required or field.name in document:
            value = document.get(field.name)
            try:
                values[field.name] = msgspec.convert(value, field.type)
            except msgspec.ValidationError as error:
                values[field.name] = fallback(field.name, value, error)
    return kind(**values)


def _role_fallback(field: str, value: Any, _error: Exception) -> object:
    match field:
        case "allow_empty" | "args" | "daemons" if not value:
            return []
        case "accepted_hazards" if isinstance(value, list):
            return list(map(str, value))
        case "daemons":
            # No daemon has this name.
            return [""]
        case "exact":
            return False
        case "count":
            return str(value)
        case "counts" if value and isinstance(value, Mapping):
            return {name: count if type(count) is int else str(count) for name, count in value.items()}
    _refuse_field(field)


def _node_fallback(field: str, value: object, _error: Exception) -> object:
    return False if field == "abandon_volumes" else str(value)


def _volume_fallback(field: str, value: object, _error: Exception) -> str:
    return str(value) if value or field in ("place", "size") else ""


def _refuse_operation(_field: str, _value: object, error: Exception) -> NoReturn:
    raise ActionRefused(f"invalid volume operation: {error}")


def _refuse_field(field: str, *_: object) -> NoReturn:
    raise ActionRefused(f"`{field}` has to be {_EXPECTED.get(field, 'a string')}")


def _refuse_unknown(document: Mapping[str, Any], known: Iterable[type[Action]]) -> NoReturn:
    names = ", ".join(f"`{kind.name()}`" for kind in known)
    raise ActionRefused(f"unknown action `{document.get('action')}`; known are {names}")
