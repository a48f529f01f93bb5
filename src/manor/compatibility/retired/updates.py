"""The released functions that judged an update, on top of `model/updates/`."""

from __future__ import annotations

from manor.model.rules.role import RoleRound
from manor.model.updates.waits import Wait, WaitKind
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
