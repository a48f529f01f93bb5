"""Collect the evidence against an update's new instances. `note_evidence` records the times that the detectors need."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from manor.model.reports import Instance
from manor.model.role_state import AdvancingUpdate, RevertingUpdate, Update
from manor.model.rules.role import RoleRound
from manor.model.rules.starts import RESTARTS_MAX, instance_reports
from manor.model.rules.waits import Wait
from manor.model.updates.deadlines import NOTICE_MS, deadline, is_awaited, max_wait_ms, start_limit_ms, up_timeout_ms
from manor.model.updates.early_exits import find_early_exits, note_excused_starts
from manor.model.updates.failing_checks import find_failing_checks, note_unready
from manor.model.updates.faults import Fault, FaultKind
from manor.model.updates.health_query import track_previous_owner, why_unhealthy
from manor.model.updates.wrong_ports import find_wrong_ports


class Start(NamedTuple):
    """A new instance that runs, but is not ready."""

    daemon: str
    host: str
    instance: Instance


def note_evidence(role: RoleRound, update: Update) -> None:
    note_excused_starts(role, update)
    track_previous_owner(role, update)
    if not isinstance(update, RevertingUpdate):
        note_unready(role, update)


def find_faults(role: RoleRound, update: AdvancingUpdate) -> list[Fault]:
    """Return all that speaks against the new instances, the most telling first."""
    unhealthy = why_unhealthy(role)
    return [
        *find_empty_starts(role, update),
        *find_early_exits(role, update),
        *find_wrong_ports(role),
        *find_failing_checks(role, update),
        *find_reported_failures(role, update.target),
        *([] if unhealthy is None else [Fault(FaultKind.CRASH, "", unhealthy)]),
        *_find_late_starts(role, update),
    ]


def find_starts(role: RoleRound, update: Update) -> Iterator[Start]:
    """Yield the new instances that are starting, except those in a crash loop."""
    for daemon in role.changed_daemons(update.target):
        restarts_max = RESTARTS_MAX + update.excused_starts.get(daemon, 0)
        for host, instance in instance_reports(role, daemon, update.target):
            if instance.state == "starting" and instance.restarts <= restarts_max and not instance.cannot_start:
                yield Start(daemon, host, instance)


def find_stall(role: RoleRound, update: Update, wait: Wait) -> Iterator[Fault]:
    """Yield a fault if the update as a whole has made no progress within `up-timeout`."""
    if role.now >= deadline(role, update.goal_ts, up_timeout_ms(role)):
        text = f"no progress within {role.declaration.update.up_timeout:g} s; waited for {wait.describe(role.name)}"
        trouble = role.trouble(update.target)
        yield Fault(FaultKind.LATE, "", f"{text}; {trouble}" if trouble else text)


def find_empty_starts(role: RoleRound, update: Update) -> Iterator[Fault]:
    """Yield the daemons whose server has started empty beside its data."""
    permitted = role.state.empty_permission.daemons if role.state.empty_permission else ()
    for daemon in role.changed_daemons(update.target):
        for host, instance in instance_reports(role, daemon, update.target):
            if instance.starts_empty and daemon not in permitted:
                yield Fault(FaultKind.EMPTY_START, daemon, f"started without its data on {host}: {instance.error}")


def find_reported_failures(role: RoleRound, slot: str) -> Iterator[Fault]:
    """Yield the new instances that their nodes have given up, or that can never become ready."""
    for daemon in role.changed_daemons(slot):
        for host, instance in instance_reports(role, daemon, slot):
            error = instance.error
            if instance.cannot_start:
                yield Fault(FaultKind.CRASH, daemon, f"cannot start on {host}: {error}")
            elif instance.state == "failed":
                yield Fault(FaultKind.CRASH, daemon, f"on {host} {error or 'has failed'}")
            elif instance.hook_failed:
                yield Fault(FaultKind.BROKEN, daemon, f"on {host}: {error}")
            elif instance.check_cannot_run:
                yield Fault(FaultKind.BROKEN, daemon, f"has a health check that cannot be executed on {host}: {error}")


def _find_late_starts(role: RoleRound, update: Update) -> Iterator[Fault]:
    for start in find_starts(role, update):
        daemon, host, instance = start
        limit_ms = start_limit_ms(role, daemon)
        noticed_at = instance.since + min(limit_ms, _notice_ms(role, update, start))
        role.wake(noticed_at)
        if role.now >= noticed_at:
            error = f": {instance.error}" if instance.error else ""
            setting = "x-manor.update.max-wait" if is_awaited(role, daemon) else "healthcheck.start_period"
            remedy = f"if it only needs longer, raise `{setting}`"
            text = f"on {host} was not ready within {limit_ms // 1000} s{error}; {remedy}"
            yield Fault(FaultKind.LATE, daemon, text, deadline(role, instance.since, limit_ms))


def _notice_ms(role: RoleRound, update: Update, start: Start) -> int:
    """Return when a slow start is worth telling the user of: before requests fail, or once it is seen to migrate."""
    check = role.state.data_check
    has_worked = check is not None and check.worked_ts >= start.instance.since
    has_clients = start.daemon in update.predecessors and role.is_down(start.daemon)
    if role.incoming_version is None or update.rollback or not (has_worked or has_clients):
        return up_timeout_ms(role)
    return max_wait_ms(role, update) - NOTICE_MS
