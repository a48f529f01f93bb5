"""Sum up what is known of a project's data, for `decide`. This goes by the last observation, however old that is."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from manor.model.role_state import DataCheck, Fallback, Update
from manor.model.rules.role import RoleRound
from manor.model.rules.starts import may_convert_data
from manor.model.updates.comparison import (
    DataState,
    all_written_volumes,
    compare,
    find_unlisted_place,
    writes_to_host,
    written_volumes,
)
from manor.model.updates.deadlines import deadline, start_limit_ms
from manor.model.updates.decision import Data
from manor.model.updates.detectors import Start, find_starts
from manor.model.updates.faults import Fault, FaultKind


def find_data_sign(role: RoleRound) -> str | None:
    """Return what shows that the project has data, or None if nothing does."""
    return next(_data_signs(role), None)


def _data_signs(role: RoleRound) -> Iterator[str]:
    state = role.state
    for slot, contents in state.slots.items():
        yield from (f"the project has the volume `{name}`" for name in sorted(all_written_volumes(role, slot)))
        yield from (f"the project has the job {name}" for name in sorted({*contents.commands, *state.completed}))
        on_host = (name for name in contents.daemons if writes_to_host(role, slot, name))
        yield from (f"{name} writes to a directory of its node" for name in on_host)
        section = role.release_in(slot).project
        if section is not None and section.data_variable:
            yield f"the project's variable {section.data_variable} suggests a database or queue"
    if state.data_check is not None and state.data_check.latest.data_sign:
        yield state.data_check.latest.data_sign
    yield from (f"{partner.name} would be rolled back with it" for partner in role.partners)


def survey_served(role: RoleRound, fallback: Fallback, obstacle: str | None = None) -> DataState:
    """Return the state of the data for a rollback after the release has served. `obstacle` rules one out."""
    check = role.state.data_check or DataCheck()
    if obstacle is not None:
        return DataState(Data.BLOCKED, obstacle)
    if check.latest.work and not check.latest.only_start_period:
        return DataState(Data.WORKING, check.latest.work)
    if fallback.risk is None and find_data_sign(role) is None:
        return DataState(Data.NONE)
    return compare(role.state.left_data.get(fallback.version), check.latest)


def survey_start(role: RoleRound, update: Update, faults: Sequence[Fault], obstacle: str | None) -> DataState:
    """Return the state of the data for undoing an update. A change counts only if it was made during that."""
    exited = {fault.subject for fault in faults if fault.kind in (FaultKind.CRASH, FaultKind.EMPTY_START)}
    failed = {fault.subject for fault in faults if fault.is_final}
    starts = [start for start in find_starts(role, update) if start.daemon not in exited]
    hopeful = [start for start in starts if start.daemon not in failed]
    # Beside an empty database, the other services only wait for it, and its schema is not that of the data.
    is_empty = any(fault.kind is FaultKind.EMPTY_START for fault in faults)
    work = next(_assumed_work(role, update, starts, hopeful), None)
    if work is None and not is_empty:
        work = _find_observed_work(role, starts, hopeful, has_failed=bool(failed))
    if work is not None:
        return work
    if role.state.never_came_up and not is_empty:
        return DataState(Data.NO_WAY_BACK, f"{role.state.version} never became ready either")
    if obstacle is not None:
        return DataState(Data.BLOCKED, obstacle)
    if is_empty or role.incoming_version is None:
        return DataState(Data.UNKNOWN)
    for start in hopeful:
        if reason := _why_unseen(role, update, start.daemon):
            return DataState(Data.UNSEEN_START, f"it may be migrating its volume, and {reason}", start.daemon)
    check = role.state.data_check
    if check is None or not check.baseline:
        return DataState(Data.UNKNOWN)
    return compare(check.before or role.state.left_data.get(role.state.version), check.latest)


def _assumed_work(
    role: RoleRound, update: Update, starts: Sequence[Start], hopeful: Sequence[Start]
) -> Iterator[DataState]:
    """Yield the starts that count as work, although none can be seen."""
    for daemon, _, _ in starts:
        # Half an import looks complete, and half an upgrade suits neither version.
        if daemon in role.state.databases and may_convert_data(role, update, daemon):
            yield DataState(Data.WORKING, "it may be importing or upgrading its data", daemon)
    for daemon, _, _ in hopeful:
        if _is_restarting(role, update, daemon):
            yield DataState(Data.WORKING, "undoing its restart would only begin the same start again", daemon)


def _is_restarting(role: RoleRound, update: Update, daemon: str) -> bool:
    """Return whether old instances have stopped for new ones with the same settings."""
    source = role.state.slots[update.source]
    target = role.state.slots[update.target]
    if source.version != target.version or source.daemons.get(daemon) != target.daemons[daemon]:
        return False
    return sum(role.placed(daemon, update.source).values()) < role.wanted.get(daemon, 1)


def _find_observed_work(
    role: RoleRound, starts: Sequence[Start], hopeful: Sequence[Start], *, has_failed: bool
) -> DataState | None:
    check = role.state.data_check
    if check is None:
        return None
    latest = check.latest
    # A database that is busy cannot be compared yet, even if the instance that gave it the work has exited.
    is_working = bool(latest.work) and bool(starts or latest.unobserved)
    if is_working and not (latest.only_start_period and has_failed):
        return DataState(Data.WORKING, latest.work, next((start.daemon for start in (*hopeful, *starts)), ""))
    # A migration rests between its batches.
    for daemon, _, instance in hopeful:
        if instance.since <= check.worked_ts and role.now < deadline(role, 0, start_limit_ms(role, daemon)):
            return DataState(Data.WORKING, check.last_work or "it has worked on the data", daemon)
    return None


def _why_unseen(role: RoleRound, update: Update, daemon: str) -> str | None:
    """Return why work by a daemon with a writable volume would not be seen."""
    record = role.release_in(update.target).daemons.get(daemon)
    can_write = written_volumes(role, update.target, daemon) or writes_to_host(role, update.target, daemon)
    if record is None or not record.patient or not can_write:
        return None
    check = role.state.data_check
    if check is None or not check.baseline:
        return "the data was not checked before the update"
    return check.latest.unobserved or check.latest.file_doubt or find_unlisted_place(role, update, daemon)
