"""The released functions that judged an update, on top of `model/updates/`."""

from __future__ import annotations

from manor.model.role_state import Update
from manor.model.rules.role import RoleRound
from manor.model.updates.early_exits import find_early_exits, note_excused_starts
from manor.model.updates.failing_checks import find_failing_checks, note_unready
from manor.model.updates.waits import Wait, WaitKind
from manor.model.updates.wrong_ports import find_wrong_ports, note_listeners
from manor.verwalter.scheduler.roles.data_checks import is_taking_baseline
from manor.verwalter.scheduler.roles.preparation import find_unprepared
from manor.verwalter.scheduler.roles.update_health import find_health_wait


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
