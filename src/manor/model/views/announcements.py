"""The deployments and rollbacks in a role's history of releases, worded for a chat. Pure."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence
from typing import Literal

import msgspec

from manor.model.role_state import RoleState
from manor.model.views.events import ReleaseEvent


class Announcement(msgspec.Struct, frozen=True, kw_only=True):
    """`id` is the same on every node, whichever one led."""

    id: str
    at: int
    kind: Literal["deployment", "rollback"]
    severity: Literal["info", "warning"]
    role: str
    version: str
    message: str
    command: str


def list_announcements(role: str, events: Sequence[ReleaseEvent], state: RoleState | None) -> list[Announcement]:
    """Return the deployments and rollbacks among `events`. `events` are oldest first, and so is the result."""
    deployments = {event.key for event in _deployments(events, state)}
    announcements = []
    for event in events:
        if event.key in deployments:
            text = "is deployed"
        elif event.kind == "failed":
            text = f"is being rolled back automatically: {event.reason}"
        elif event.kind == "rolled back":
            text = "is being rolled back by an operator" if event.reason is None else f"was rolled back: {event.reason}"
        else:
            continue
        announcements.append(
            Announcement(
                id=f"{role}/{event.version}/{event.at}/{event.kind}",
                at=event.at,
                kind="deployment" if event.kind == "current" else "rollback",
                severity="warning" if event.kind == "failed" else "info",
                role=role,
                version=event.version,
                message=f"{role}: {event.version} {text}",
                command=shlex.join(["manor", "releases", "-p", role]),
            )
        )
    return announcements


def _deployments(events: Sequence[ReleaseEvent], state: RoleState | None) -> Iterator[ReleaseEvent]:
    """Yield the events that complete a deployment.

    A version also becomes current by a restart, by a rollback, and as a first one that never comes up.
    """
    proven: set[str | None] = {event.version for event in events if event.kind == "started"}  # its update has ended
    if state is not None:
        proven.update(state.earlier, [state.previous], [] if state.unproven else [state.version])
    undone: dict[str, list[int]] = {}
    for event in events:
        if event.kind in ("failed", "rolled back"):
            undone.setdefault(event.version, []).append(event.steady_at)
    before: ReleaseEvent | None = None
    earlier: set[str] = set()
    for event in events:
        if event.kind == "removed":
            before = None
        if event.kind != "current" or (before is not None and before.version == event.version):
            continue
        follows_rollback = before is not None and any(
            before.steady_at < at <= event.steady_at for at in undone.get(before.version, ())
        )
        if event.version in proven and not (follows_rollback and event.version in earlier):
            yield event
        before = event
        earlier.add(event.version)
