"""The released functions that judged an update, on top of `model/updates/`."""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum
from typing import NamedTuple

from manor.model.data_observation import DataObservation
from manor.model.release import UpdateWatch
from manor.model.responses import Phase
from manor.model.role_state import DataCheck, LeftData, Update
from manor.model.rules.role import RoleRound
from manor.model.rules.starts import may_convert_data
from manor.model.updates.comparison import compare, update_commands, written_volumes
from manor.model.updates.data import survey_start
from manor.model.updates.decision import Data, Setting
from manor.model.updates.detectors import find_empty_starts, find_faults, find_reported_failures, find_starts
from manor.model.updates.early_exits import find_early_exits, note_excused_starts
from manor.model.updates.failing_checks import find_failing_checks, note_unready
from manor.model.updates.health_query import find_health_wait
from manor.model.updates.settings import describe_veto
from manor.model.updates.states import is_replaceable
from manor.model.updates.waits import Wait, WaitKind
from manor.model.updates.wrong_ports import find_wrong_ports, note_listeners
from manor.verwalter.scheduler.roles import rollback
from manor.verwalter.scheduler.roles.data_checks import is_taking_baseline, observe_regularly
from manor.verwalter.scheduler.roles.preparation import find_unprepared


class Safety(Enum):
    SAFE = "nothing that the release depends on has changed"
    MIGRATED = "a schema or an existing file has changed"
    BUSY = "a migration may be under way"
    UNKNOWN = "something could not be observed"


class Assessment(NamedTuple):
    safety: Safety
    reason: str


class EmptyStart(NamedTuple):
    daemon: str
    reason: str


def _show(role: RoleRound, wait: Wait | None) -> bool:
    if wait is not None:
        role.waits_for = wait.describe(role.name)
        role.wake(wait.until or 0)
    return wait is not None


def awaits_baseline(role: RoleRound) -> bool:
    return _show(role, Wait(WaitKind.FINGERPRINT) if is_taking_baseline(role) else None)


def awaits_health(role: RoleRound) -> bool:
    return _show(role, find_health_wait(role))


def awaits_preparation(role: RoleRound, daemon: str) -> bool:
    return _show(role, find_unprepared(role, daemon))


def note_exits(role: RoleRound) -> None:
    update = role.state.update
    assert update is not None
    note_excused_starts(role, update)
    role.failed_daemons |= {fault.subject: fault.text for fault in find_early_exits(role, update)}


def note_failing_checks(role: RoleRound, update: Update) -> None:
    note_unready(role, update)
    for fault in find_failing_checks(role, update):
        role.failed_daemons.setdefault(fault.subject, fault.text)


def note_ports(role: RoleRound) -> None:
    note_listeners(role)
    for fault in find_wrong_ports(role):
        role.wrong_ports[fault.subject] = fault.text
        if fault.is_final:
            role.failed_daemons[fault.subject] = fault.text


def slowest_start_ms(predecessor_ms: int, *, has_volume: bool) -> int:
    return int(predecessor_ms * (1.5 if has_volume else 2)) + 5_000


def final_failure(role: RoleRound, slot: str) -> str | None:
    noted = role.wrong_ports | role.failed_daemons
    texts = [f"{daemon} {noted[daemon]}" for daemon in role.changed_daemons(slot) if daemon in noted]
    return next(iter([*texts, *map(str, find_reported_failures(role, slot))]), None)


def find_empty_start(role: RoleRound) -> EmptyStart | None:
    update = _forward_update(role)
    faults = () if update is None else find_empty_starts(role, update)
    return next((EmptyStart(fault.subject, str(fault)) for fault in faults), None)


def _forward_update(role: RoleRound) -> Update | None:
    return None if role.state.phase is Phase.REVERTING else role.state.update


def _initializing(role: RoleRound) -> list[str]:
    update = _forward_update(role)
    if update is None:
        return []
    return [start.daemon for start in find_starts(role, update) if may_convert_data(role, update, start.daemon)]


def initializing_daemon(role: RoleRound) -> str | None:
    return next(iter(_initializing(role)), None)


def is_database_initializing(role: RoleRound, *, besides: str) -> bool:
    return any(daemon != besides and daemon in role.state.databases for daemon in _initializing(role))


def describe_initialization(role: RoleRound, daemon: str) -> str:
    update = role.state.update
    reason = None if update is None else update.kept_because
    return Wait(WaitKind.DATA, daemon, reason or "it may be migrating its volume").describe(role.name)


def overdue_daemon(role: RoleRound) -> str | None:
    update = role.state.update
    return update.unready if update is not None and update.is_overdue else None


def awaits_fix(role: RoleRound) -> bool:
    return role.state.update is not None and is_replaceable(role.state.update)


def find_idle_successor(role: RoleRound) -> dict[str, str]:
    update = role.state.update
    return {update.unready: update.given_up} if update and update.unready and update.given_up else {}


def find_safe_rollback(role: RoleRound) -> str | None:
    update = _forward_update(role)
    faults = [] if update is None else [fault for fault in find_faults(role, update) if role.now >= fault.due_ts]
    if update is None or not faults:
        return None
    data = survey_start(role, update, faults, None)
    return f"{faults[0]}; {data.reason}" if data.kind is Data.UNCHANGED else None


def fail_update(role: RoleRound, why: str, entries: Iterable[str] = ()) -> None:
    update = role.state.update
    assert update is not None
    why += rollback.describe_dead_volumes(role)
    pauses = role.declaration.update.on_failure == "pause" or rollback.volume_obstacle(role, role.state.version)
    if pauses and update.phase is not Phase.MIGRATING:
        rollback.pause_update(role, why)
    else:
        rollback.undo_update(role, why, list(entries) or role.failing_entries(update.target))


def revert_update(role: RoleRound, why: str | None, entries: Iterable[str] = ()) -> None:
    obstacle = None if why is None else rollback.volume_obstacle(role, role.state.version)
    if obstacle is None:
        rollback.revert_with_partners(role, why, list(entries))
    else:
        rollback.pause_update(role, f"{why}; it is not rolled back, because {obstacle}")


def assess(left: LeftData | None, now: DataObservation) -> Assessment:
    data = compare(left, now)
    if data.kind is Data.CHANGED:
        return Assessment(Safety.MIGRATED, data.reason)
    if now.work and left is not None and not (left.doubt or left.unobserved):
        return Assessment(Safety.BUSY, now.work)
    return Assessment(Safety.SAFE if data.kind is Data.UNCHANGED else Safety.UNKNOWN, data.reason)


def assess_last(role: RoleRound, version: str) -> Assessment:
    return assess(role.state.left_data.get(version), (role.state.data_check or DataCheck()).latest)


def assess_now(role: RoleRound, version: str) -> Assessment | None:
    check = role.state.data_check
    if check is not None and version in role.state.left_data:
        observe_regularly(role)
        if check.pending:
            return None
    return assess_last(role, version)


def first_migration(role: RoleRound) -> str | None:
    return next(iter(update_commands(role)), None)


def data_risk(role: RoleRound, slot: str, changed: Iterable[str]) -> str | None:
    version = role.state.slots[slot].version
    if (migration := first_migration(role)) is not None:
        return f"{version} ran the migration {migration}"
    writers = (daemon for daemon in changed if written_volumes(role, slot, daemon))
    return next((f"{version} changed {daemon}, which has a volume" for daemon in writers), None)


def remaining_risk(risk: str | None, assessment: Assessment) -> str | None:
    if assessment.safety is Safety.SAFE:
        return None
    return assessment.reason if assessment.safety is Safety.MIGRATED else risk and f"{risk}, and {assessment.reason}"


def expected_risk(risk: str | None, assessment: Assessment) -> str | None:
    return None if assessment.safety is Safety.BUSY else remaining_risk(risk, assessment)


def why_only_reported(role: RoleRound, settings: UpdateWatch, risk: str | None) -> str | None:
    veto = describe_veto(Setting(settings.action, pauses=role.declaration.update.on_failure == "pause"))
    return None if settings.action == "rollback" else veto or risk
