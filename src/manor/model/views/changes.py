"""What a release changed, from its metadata and that of the release before. Pure. It names no variable's value."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Literal

import msgspec

from manor.model.schedule import found_at
from manor.model.views.compose import SOURCE_KEY


class ServiceChange(msgspec.Struct, frozen=True, kw_only=True):
    """`updated`: its image or container settings; `reconfigured`: how it is scheduled or reached."""

    service: str
    kind: Literal["added", "removed", "updated", "scaled", "reconfigured"]
    detail: str | None = None

    def __str__(self) -> str:
        return f"{self.kind} {self.service}" + (f" ({self.detail})" if self.detail else "")


def list_changes(old: object, new: object) -> list[ServiceChange]:
    """Return how the services differ between two releases.

    Release files are free-form, so a part of an unexpected type counts as absent.
    """
    changes: list[ServiceChange] = []
    for kind in ("daemons", "commands"):
        before = _section(old, kind)
        after = _section(new, kind)
        for name in sorted(before.keys() | after.keys()):
            if name in before and name in after:
                changes += _image_changes(name, before[name], after[name])
                changes += _option_changes(name, _section(old, "role", kind, name), _section(new, "role", kind, name))
            else:
                changes.append(ServiceChange(service=name, kind="added" if name in after else "removed"))
    return changes


def _image_changes(name: str, old: object, new: object) -> Iterator[ServiceChange]:
    if any(found_at(old, key) != found_at(new, key) for key in ("image", "config")):
        old_tag, new_tag = (found_at(process, SOURCE_KEY, "image") for process in (old, new))
        detail = f"{old_tag} to {new_tag}" if old_tag and new_tag and old_tag != new_tag else None
        yield ServiceChange(service=name, kind="updated", detail=detail)


def _option_changes(name: str, old: Mapping[str, Any], new: Mapping[str, Any]) -> Iterator[ServiceChange]:
    options = {option for option in old.keys() | new.keys() if old.get(option) != new.get(option)}
    old_count, new_count = (str(declared.get("instances", 1)) for declared in (old, new))
    if old_count.isdigit() and new_count.isdigit():
        options.discard("instances")
        if old_count != new_count:
            yield ServiceChange(service=name, kind="scaled", detail=f"{old_count} to {new_count}")
    if options:
        yield ServiceChange(service=name, kind="reconfigured", detail=", ".join(sorted(options)))


def _section(release: object, *path: str) -> Mapping[str, Any]:
    found = found_at(release, *path)
    return {str(key): value for key, value in found.items()} if isinstance(found, Mapping) else {}
