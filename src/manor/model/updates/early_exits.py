"""Give up a new instance that exits while its service is paused, so that the old release serves those who wait.

One exit is enough, except:

- Each of several instances must have exited: one may hold a lock for an upgrade, and make the others fail.
- A run does not count if it began while a dependency or a database was down. Any other server that the update replaces
  may be an undeclared dependency, but may also wait for this daemon, so only `RESTARTS_MAX` runs are ignored for it.
- An instance may restart `RESTARTS_MAX` times if it has served. So may one that can be upgrading its data, if it is a
  database or has run for longer than connections wait.

Only a release with `named_ports` is judged here. `health_query.py` judges the others, workers, and the daemons that
overlap.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from manor.model.reports import Instance
from manor.model.responses import Phase
from manor.model.role_state import Update
from manor.model.rules.nodes import COMPLETED
from manor.model.rules.pacing import keeps_clients_waiting
from manor.model.rules.port_evidence import expected_ports
from manor.model.rules.role import RoleRound
from manor.model.rules.starts import RESTARTS_MAX, instance_reports, may_convert_data
from manor.model.updates.excuses import find_unplanned_outages
from manor.model.updates.faults import Fault, FaultKind

_STOPPED_STATES: Final = ("waiting", "failed", COMPLETED)


def awaits_availability(role: RoleRound, daemon: str) -> bool:
    """Return whether an update replaces the daemon, and none of its new instances has shown that it stays up."""
    update = role.state.update
    if update is None or update.phase is Phase.REVERTING or update.rollback:
        return False
    if daemon not in role.changed_daemons(update.target):
        return False
    return not role.ready(daemon, update.target, role.placed(daemon, update.target))


def note_excused_starts(role: RoleRound, update: Update) -> None:
    """Record how many starts of each daemon do not count."""
    for daemon in role.changed_daemons(update.target):
        if _is_judged(role, update, daemon) and (ignored := _ignorable_starts(role, update, daemon)):
            update.excused_starts[daemon] = max(update.excused_starts.get(daemon, 0), ignored)


def find_early_exits(role: RoleRound, update: Update) -> Iterator[Fault]:
    """Yield the daemons that have exited too often."""
    for daemon in role.changed_daemons(update.target):
        if not _is_judged(role, update, daemon):
            continue
        failed = _failed_instances(role, update, daemon)
        if len(failed) < sum(role.placed(daemon, update.target).values()):
            continue
        allowed = update.excused_starts.get(daemon, 0) + _tolerated_exits(role, update, daemon, failed)
        if sum(map(_count_exits, failed)) > allowed:
            text = "keeps exiting" if daemon in update.served else "exited before it was ready"
            yield Fault(FaultKind.CRASH, daemon, f"{text}, with status {failed[0].exit_status}")


def _is_judged(role: RoleRound, update: Update, daemon: str) -> bool:
    """Return whether the daemon is paused, and a rollback would start something else."""
    process = role.daemon_record(daemon, update.target)
    if process is None or process.named_ports is None:
        return False
    before = role.state.slots[update.source].daemons.get(daemon)
    if before is None or before == role.state.slots[update.target].daemons[daemon]:
        return False
    is_paused = keeps_clients_waiting(role, daemon) and not role.placed(daemon, update.source)
    return is_paused and awaits_availability(role, daemon)


def _ignorable_starts(role: RoleRound, update: Update, daemon: str) -> int:
    """Return how many of its starts so far may fail because of the daemons that are down now."""
    down = set(find_unplanned_outages(role, [daemon]))
    needed = set(role.declaration.with_dependencies([daemon]))
    if daemon not in role.state.databases:
        needed.update(role.state.databases)
    starts = sum(_count_starts(instance) for _, instance in instance_reports(role, daemon, update.target))
    if down & needed:
        return starts
    servers = down & update.predecessors.keys()
    return min(starts, RESTARTS_MAX) if any(not _failed_instances(role, update, server) for server in servers) else 0


def _failed_instances(role: RoleRound, update: Update, daemon: str) -> list[Instance]:
    """Return the new instances that have crashed, or have exited with 0 although they have to listen."""
    expected = expected_ports(role, daemon)
    must_listen = expected is not None and bool(expected.required)
    return [
        instance
        for _, instance in instance_reports(role, daemon, update.target)
        if instance.crashed_after_ms or (must_listen and _has_exited_with_0(instance))
    ]


def _has_exited_with_0(instance: Instance) -> bool:
    """Return whether it did so by itself. The status alone can be that of an earlier instance of the same name."""
    return instance.state == COMPLETED or (instance.exit_status == 0 and bool(instance.restarts))


def _count_starts(instance: Instance) -> int:
    has_started = instance.state != "waiting" or instance.exit_status is not None
    return instance.restarts + has_started


def _count_exits(instance: Instance) -> int:
    """Count the exits of an instance that has had one. A restart is reported only once its program runs."""
    return max(1, instance.restarts + (instance.state in _STOPPED_STATES))


def _tolerated_exits(role: RoleRound, update: Update, daemon: str, failed: Sequence[Instance]) -> int:
    if daemon in update.served:
        return RESTARTS_MAX
    if not may_convert_data(role, update, daemon):
        return 0
    max_wait_ms = role.releases.usable[role.state.slots[update.target].version].max_wait_s * 1000
    has_worked_long = any((instance.crashed_after_ms or 0) > max_wait_ms for instance in failed)
    return RESTARTS_MAX if has_worked_long or daemon in role.state.databases else 0
