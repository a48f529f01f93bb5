"""Compare a project's data with how a release left it, and say what was not compared.

The scheduler's `data_checks.py` gathers the observations.

A node does not observe a server that is down or lacks its client or standard login, a database elsewhere, a host path,
a very large volume, or a file that is open for update.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from manor.model.data_observation import DataObservation
from manor.model.role_state import LeftData, Update
from manor.model.rules.pacing import writable_in_slot
from manor.model.rules.role import RoleRound
from manor.model.updates.decision import Data
from manor.model.volumes.mounts import HOST, NETWORK_ANCHOR_SUFFIX


class DataState(NamedTuple):
    """What is known of the data, a clause that says so, and the daemon that is awaited for it."""

    kind: Data
    reason: str = ""
    daemon: str = ""


def compare(left: LeftData | None, now: DataObservation) -> DataState:
    """Return whether the data has changed since a release left it. Whatever was not observed makes that unknown."""
    if left is None:
        return DataState(Data.UNKNOWN, "the data was not checked before the update")
    if change := left.rewritten or describe_schema_change(left, now):
        return DataState(Data.CHANGED, change)
    if doubt := left.doubt or left.unobserved or now.unobserved or now.file_doubt:
        return DataState(Data.UNKNOWN, doubt)
    if not left.schemas:
        return DataState(Data.UNCHANGED, "no schema was found, and files were compared only until it was ready")
    compared = f"the schema and known migration tables of {', '.join(left.schemas)} are unchanged"
    return DataState(Data.UNCHANGED, f"{compared}; rows, files and queues were not compared")


def describe_rollback(data: DataState, version: str) -> str:
    """Return what to add to the reason for a rollback to a version: what was compared, and what was not."""
    if not data.reason:
        return ""
    if data.kind is Data.CHANGED:
        return f"; {version} now runs on migrated data: {data.reason}"
    return f"; {data.reason}" if data.kind is Data.UNCHANGED else f"; the data was not compared: {data.reason}"


def describe_schema_change(left: LeftData, now: DataObservation) -> str | None:
    """Name the databases that differ. One that is missing on a side counts only if that side is complete."""
    names = left.schemas.keys() & now.schemas.keys()
    if not left.unobserved:
        names |= now.schemas.keys()
    if not now.unobserved:
        names |= left.schemas.keys()
    changed = sorted(name for name in names if left.schemas.get(name) != now.schemas.get(name))
    return f"the schema or migration history of {', '.join(changed)} has changed" if changed else None


def update_commands(role: RoleRound) -> list[str]:
    """Return the commands that every update runs."""
    return [step.run for step in role.declaration.steps if step.run is not None]


def written_volumes(role: RoleRound, slot: str, name: str) -> list[str]:
    """Return the volumes with data that a daemon or command of a slot can write to."""
    volumes = writable_in_slot(role, slot, name)
    return sorted(volume for volume in volumes if not volume.endswith(NETWORK_ANCHOR_SUFFIX))


def find_doubt(role: RoleRound, update: Update, baseline: DataObservation) -> str:
    """Return why no later observation can show the data to be unchanged, given the first one. Empty if one can."""
    observed = baseline.unobserved or baseline.file_doubt or baseline.missing_ledger
    return observed or next(_declared_doubts(role, update, baseline), "")


def _declared_doubts(role: RoleRound, update: Update, baseline: DataObservation) -> Iterator[str]:
    for daemon in sorted({*role.changed_daemons(update.source), *role.changed_daemons(update.target)}):
        if daemon in role.state.databases:
            yield f"the database server {daemon} has a new image or settings"
    for name in (*role.changed_daemons(update.target), *update_commands(role)):
        if place := find_unlisted_place(role, update, name):
            yield place
    # The migration tables are taken to belong to a job that has run before.
    for job in update_commands(role):
        if not baseline.has_ledger or job not in role.state.slots[update.source].commands:
            yield f"manor cannot see where {job} records its work"


def find_unlisted_place(role: RoleRound, update: Update, name: str) -> str | None:
    """Say where a new daemon or command can write that the first observation has not listed."""
    if writes_to_host(role, update.target, name):
        return f"{name} writes to a directory of its node"
    gained = set(written_volumes(role, update.target, name)) - all_written_volumes(role, update.source)
    return f"the volume `{min(gained)}` is new" if gained else None


def writes_to_host(role: RoleRound, slot: str, name: str) -> bool:
    record = role.release_in(slot).services.get(name)
    return (
        record is not None
        and HOST in {mount.volume for mount in record.volume_mounts.values()} - record.read_only_volumes
    )


def all_written_volumes(role: RoleRound, slot: str) -> set[str]:
    contents = role.state.slots[slot]
    return {volume for name in (*contents.daemons, *contents.commands) for volume in written_volumes(role, slot, name)}
