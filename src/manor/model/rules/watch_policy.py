"""Decide whether a release is watched, and whether its watch may roll it back."""

from __future__ import annotations

from collections.abc import Iterable

from manor.model.release import UpdateWatch
from manor.model.rules.pacing import writable_volumes
from manor.model.rules.role import RoleRound
from manor.model.rules.rollback_safety import Assessment, Safety
from manor.model.rules.shipped_volumes import binding_volumes


def watch_settings(role: RoleRound, version: str) -> UpdateWatch | None:
    """Return None if the release is not watched."""
    release = role.releases.usable.get(version)
    if release is None or role.sandbox is None:
        return None
    if release.update_watch is None:
        return UpdateWatch() if release.project else None
    return None if release.update_watch.action == "off" else release.update_watch


def first_migration(role: RoleRound) -> str | None:
    """Return a command that runs in every update."""
    return next((step.run for step in role.declaration.steps if step.run is not None), None)


def data_risk(role: RoleRound, slot: str, changed: Iterable[str]) -> str | None:
    """Return how the slot's release may change the data, going by its declaration alone."""
    contents = role.state.slots[slot]
    migration = first_migration(role)
    if migration is not None:
        return f"{contents.version} ran the migration {migration}"
    for daemon in changed:
        if set(binding_volumes(role, contents.daemons[daemon])).intersection(writable_volumes(role, daemon)):
            return f"{contents.version} changed {daemon}, which has a volume"
    return None


def remaining_risk(risk: str | None, assessment: Assessment) -> str | None:
    """Return what speaks against a rollback. A release's `data_risk` counts only if the data was not observed."""
    if assessment.safety is Safety.SAFE:
        return None
    if assessment.safety is Safety.MIGRATED:
        return assessment.reason
    return risk and f"{risk}, and {assessment.reason}"


def expected_risk(risk: str | None, assessment: Assessment) -> str | None:
    """Return what is already known to speak against a later rollback. A verdict waits for work on the data to end."""
    return None if assessment.safety is Safety.BUSY else remaining_risk(risk, assessment)


def why_only_reported(role: RoleRound, settings: UpdateWatch, risk: str | None) -> str | None:
    """Return why the rollback of a worse release is left to an operator, or None if it is automatic."""
    if settings.action == "alert":
        return "its watch is set to `alert`"
    if settings.action == "rollback":
        return None
    if role.declaration.update.on_failure == "pause":
        return "its updates are set to pause on failure"
    return risk
