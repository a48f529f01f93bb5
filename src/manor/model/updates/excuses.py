"""The rule for outside causes: a failure says nothing against a release while another service is down."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from manor.model.rules.role import RoleRound

_REACHABLE_AFTER_MS: Final = 2_000  # until every node routes to an instance that has become ready


def find_outages(role: RoleRound, suspects: Collection[str] = ()) -> list[str]:
    """Return the daemons that cannot be reached, except the suspects and whatever depends on them.

    Not every dependency is declared, so any of these may be the cause.
    """
    declaration = role.declaration
    others = (name for name in declaration.daemons if set(declaration.with_dependencies([name])).isdisjoint(suspects))
    return [daemon for daemon in others if not _is_reachable(role, daemon)]


def find_unplanned_outages(role: RoleRound, suspects: Collection[str]) -> list[str]:
    """Return those of them that are meant to run."""
    outages = find_outages(role, suspects)
    return [daemon for daemon in outages if role.total(daemon) and daemon not in role.state.completed]


def _is_reachable(role: RoleRound, daemon: str) -> bool:
    slots = role.state.slots
    return any(role.ready(daemon, slot, role.placed(daemon, slot), age_ms=_REACHABLE_AFTER_MS) for slot in slots)
