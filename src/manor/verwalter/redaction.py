"""Hide from a token what it may not read in schedules, releases and actions. No I/O.

- The values of a route's headers, and its password hashes, unless the token may deploy that project. Which of them
  came from a variable is not known, so all count.
- With `limit-reads`, the arguments of other projects' jobs and backups, and the variables that go into arguments.

These appear at many depths: in slots, rounds, patches and diffs. So a value is recognised by its key, wherever it is,
and one whose project is unknown is hidden. The result keeps its shape, and its routes stay valid.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import cached_property
from typing import Any, Final

import msgspec

from manor.http.trust.tokens import Identity
from manor.model.ingress.routes import scheduled_routes
from manor.model.ingress.status import options_digest
from manor.model.schedule import found_at

HIDDEN: Final = "<hidden>"
HIDDEN_HASH: Final = "{SHA}hidden_____________________="

_BY_PROJECT: Final = ("roles", "state", "runtime")  # the keys of mappings whose own keys are projects
_ROUTE_SECRETS: Final = {"headers": HIDDEN, "basic-auth": HIDDEN_HASH, "basic_auth": HIDDEN_HASH}
_ARGUMENTS: Final = ("args", "command", "restore")
_MAY_HAVE_ROUTE_SECRETS: Final = re.compile(rb'"headers|"basic.auth|"document":"')
_MAY_HAVE_ARGUMENTS: Final = re.compile(rb'"(args|command|restore)":\["|"variables":\{"|"op":')


def sees_everything(identity: Identity) -> bool:
    return identity.role == "node" or (identity.may("d") and not identity.is_limited)


class Redaction:
    """One token's view of the API's documents. `schedule` is the one that the same node serves."""

    def __init__(self, identity: Identity, schedule: Mapping[str, Any]) -> None:
        self._identity = identity
        self._network = {"network": schedule.get("network")}
        self._hides_arguments = identity.limit_reads and identity.is_limited

    def apply(self, text: bytes, key: str = "") -> bytes:
        """Return a JSON text as the token may see it. `key` is the one under which a schedule would have it."""
        is_affected = (
            _MAY_HAVE_ROUTE_SECRETS.search(text)
            or (self._hides_arguments and _MAY_HAVE_ARGUMENTS.search(text))
            or (b'"ingress":{' in text and self._true_digest != self._shown_digest)
        )
        if not is_affected:
            return text
        return msgspec.json.encode(self._redact(msgspec.json.decode(text), key, None))

    def _redact(self, value: Any, key: str, project: str | None) -> Any:
        if key in _ARGUMENTS and isinstance(value, list) and not self._shows_arguments(project):
            return [HIDDEN] if value else []
        if key == "document" and isinstance(value, str):  # the start of a long request, in the audit log
            return HIDDEN
        if isinstance(value, list):
            return [self._redact(entry, key, project) for entry in value]
        if not isinstance(value, dict):
            return value
        if key == "variables" and not self._shows_arguments(project):
            return dict.fromkeys(value, HIDDEN)
        if key == "changes" and isinstance(value.get("path"), str):
            return self._redact_change(value)
        if key == "ingress" and isinstance(value.get("options"), int):
            return value | {"options": self._translate_digest(value["options"])}
        if key in _BY_PROJECT and project is None:
            return {name: self._redact(entry, "", name) for name, entry in value.items()}
        project = project or _named_project(value)
        if key in ("routes", "options") and not self._shows_routes(project):
            return _without_route_secrets(value)
        return {name: self._redact(entry, name, project) for name, entry in value.items()}

    def _redact_change(self, change: dict[str, Any]) -> dict[str, Any]:
        """Redact both sides of a diff's entry as if they stood at its path."""
        path = change["path"].split(".")
        redacted = dict(change)
        for side in ("old", "new"):
            document = change.get(side)
            if document is None:
                continue
            for key in reversed(path):
                document = {key: document}
            redacted[side] = found_at(self._redact(document, "", None), *path)
        return redacted

    def _shows_routes(self, project: str | None) -> bool:
        return project is not None and self._identity.may("d") and self._identity.covers(project)

    def _shows_arguments(self, project: str | None) -> bool:
        return not self._hides_arguments or (project is not None and self._identity.covers(project))

    def _translate_digest(self, reported: int) -> int:
        """Return a node's `options_digest` in terms of the routes that the token sees.

        Clients of every release compare the two, to learn whether the node has applied the schedule.
        """
        if self._true_digest == self._shown_digest:
            return reported
        return self._shown_digest if reported == self._true_digest else self._shown_digest ^ 1

    @cached_property
    def _true_digest(self) -> int:
        return options_digest(scheduled_routes(self._network))

    @cached_property
    def _shown_digest(self) -> int:
        return options_digest(scheduled_routes(self._redact(self._network, "", None)))


def _named_project(entry: Mapping[str, Any]) -> str | None:
    """Return the project of an action, a granted route or a job, which are not listed by project."""
    for marker, field in (("action", "role"), ("options", "service"), ("args", "sandbox")):
        if marker in entry and isinstance(name := entry.get(field), str):
            return name.partition("/")[0]
    return None


def _without_route_secrets(route: dict[str, Any]) -> dict[str, Any]:
    redacted = dict(route)
    for key, placeholder in _ROUTE_SECRETS.items():
        if isinstance(route.get(key), dict):  # an empty value removes a header
            redacted[key] = {name: "" if text == "" else placeholder for name, text in route[key].items()}
    return redacted
