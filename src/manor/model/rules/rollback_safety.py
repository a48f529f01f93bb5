"""Decide whether an earlier release can still read a project's data.

It can if the schemas are as it left them, no database server has changed, and the changed services have kept their base
image and have only plain files in their volumes, none of which they rewrote before they were ready. Whatever was not
observed is a doubt. That includes a migration whose record manor cannot see, since it may have changed only rows.
The scheduler's `data_checks.py` gathers the observations.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from enum import Enum
from typing import NamedTuple

from manor.model.data_observation import DataObservation
from manor.model.release import ServiceRecord
from manor.model.role_state import LeftData, Update
from manor.model.rules.pacing import writable_in_slot
from manor.model.rules.role import RoleRound
from manor.model.schedule import found_at
from manor.volumes.mounts import HOST, NETWORK_ANCHOR_SUFFIX


class Safety(Enum):
    SAFE = "nothing that the release depends on has changed"
    MIGRATED = "a schema or an existing file has changed"
    BUSY = "a migration may be under way"
    UNKNOWN = "something could not be observed"


class Assessment(NamedTuple):
    safety: Safety
    reason: str  # a clause for the user


def assess(left: LeftData | None, now: DataObservation) -> Assessment:
    """Compare the data with how a release left it."""
    if left is None:
        return Assessment(Safety.UNKNOWN, "the data was not observed before the update")
    if change := left.rewritten or describe_schema_change(left, now):
        return Assessment(Safety.MIGRATED, change)
    if doubt := left.doubt or left.unobserved:
        return Assessment(Safety.UNKNOWN, doubt)
    if now.work:
        return Assessment(Safety.BUSY, now.work)
    if doubt := now.unobserved or now.file_doubt:
        return Assessment(Safety.UNKNOWN, doubt)
    if left.schemas:
        return Assessment(Safety.SAFE, f"the schema of {', '.join(left.schemas)} is unchanged")
    return Assessment(Safety.SAFE, "no existing file was rewritten")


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
    """Return why no later observation can show an update to be harmless, given the first one. Empty if one can."""
    return (
        next(_doubts(role, update), "")
        or baseline.unobserved
        or baseline.file_doubt
        or baseline.missing_ledger
        or _job_doubt(role, update, baseline)
    )


def _job_doubt(role: RoleRound, update: Update, baseline: DataObservation) -> str:
    """Return why the ledgers may not show what the update's jobs do.

    The ledgers are taken to belong to one job that has run before. An unchanged job brings no new migration.
    """
    before = _processes(role, update.source)
    after = _processes(role, update.target)
    jobs = sorted(set(update_commands(role)))
    for job in jobs:
        if not baseline.has_ledger or job not in before:
            return f"manor cannot see where {job} records its work"
    changed = [job for job in jobs if job not in after or before[job].image != after[job].image]
    if len(changed) > 1:
        return f"manor cannot see whether each of {', '.join(changed)} records its work"
    return ""


def _doubts(role: RoleRound, update: Update) -> Iterator[str]:
    before = _processes(role, update.source)
    after = _processes(role, update.target)
    if not before or not after:
        yield "the nodes no longer keep both releases"
    for partner in role.partners:
        yield f"{partner.name} would be rolled back with it"
    for daemon in sorted({*role.changed_daemons(update.source), *role.changed_daemons(update.target)}):
        if daemon in role.state.databases:
            yield f"the database server {daemon} has a new image or settings"
    for name in (*role.changed_daemons(update.target), *update_commands(role)):
        gained = set(written_volumes(role, update.target, name)) - _all_written_volumes(role, update.source)
        if gained:
            yield f"the volume `{min(gained)}` is new"
        if name in before and name in after and not _keeps_base_image(before[name], after[name]):
            yield f"{name} has a new base image"
        if name not in before and name in role.declaration.daemons and written_volumes(role, update.target, name):
            yield f"{name} is new to its volume"
        if name in after and any(mount.volume == HOST for mount in after[name].volume_mounts.values()):
            yield f"{name} writes to a directory of its node"


def _all_written_volumes(role: RoleRound, slot: str) -> set[str]:
    return {volume for name in _processes(role, slot) for volume in written_volumes(role, slot, name)}


def _processes(role: RoleRound, slot: str) -> Mapping[str, ServiceRecord]:
    release = role.release_in(slot)
    return {**release.commands, **release.daemons}


def _keeps_base_image(before: ServiceRecord, after: ServiceRecord) -> bool:
    """Return whether both are the same pulled image, or were built from the same ones.

    Shared layers would prove nothing: they do not mark where a base ends, and two major versions often share most.
    """
    if before.image == after.image or (before.base_image and before.base_image == after.base_image):
        return True
    if _image_ids(before) != _image_ids(after) or before.untracked_bases != after.untracked_bases:
        return False
    # A `before-deploy` command has no source of its own, and its service is compared too.
    is_built = [process.source is None or process.source.build for process in (before, after)]
    is_named_by_digest = after.source is not None and "@sha256:" in (after.source.image or "")
    return all(is_built) or bool(_image_ids(after)) or (is_named_by_digest and before.source == after.source)


def _image_ids(process: ServiceRecord) -> list[str]:
    records = process.image_digests if isinstance(process.image_digests, list) else []
    return sorted(str(found_at(record, "id")) for record in records)
