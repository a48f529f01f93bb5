"""Take an update through its steps: migrations, canaries and rolling batches. Each function returns what it waits for.

An update takes its declared steps in order, and then replaces whatever is left. It starts no instance itself: it raises
`goals`, the number of new instances per daemon, each time the previous batch is ready, and `pacing.py` turns goals into
instance counts. Reverting is the same process with the two slots swapped, but it has no steps.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence
from typing import Final

from manor.model.declaration import Step
from manor.model.names import name_nodes
from manor.model.release import ReleaseSpec
from manor.model.responses import Phase
from manor.model.role_state import AdvancingUpdate, ForwardUpdate, MigrationUpdate, RevertingUpdate, Update
from manor.model.rules.handover import awaits_ingress, find_nodes_without_protection
from manor.model.rules.login_changes import databases_changing_logins, is_login_client
from manor.model.rules.nodes import NO_IMAGE
from manor.model.rules.one_writer import find_exiting_worker
from manor.model.rules.pacing import Order, batch_size, starts_ahead, update_order
from manor.model.rules.role import RoleRound
from manor.model.rules.shortages import replaceable
from manor.model.rules.volume_groups import pinned_hosts
from manor.model.rules.waits import Wait, WaitKind
from manor.verwalter.scheduler.roles import jobs
from manor.verwalter.scheduler.roles.assets import find_nodes_without_assets
from manor.verwalter.scheduler.roles.auto_update import will_join
from manor.verwalter.scheduler.roles.migrations import migrations_of
from manor.verwalter.scheduler.roles.placement import Request, exclusion
from manor.verwalter.scheduler.roles.preparation import find_unprepared
from manor.verwalter.scheduler.roles.watch_judge import why_undecided

# After this long, an update does without the nodes that lack its image.
IMAGES_WITHIN_MS: Final = 120_000
EVERYTHING: Final = Step(share=100.0)


def go_forward(role: RoleRound, update: ForwardUpdate) -> Wait | None:
    """Take all steps that can be taken now. Returns None once the new instances have replaced the old ones."""
    steps = role.declaration.steps
    wait = find_partner_migrations(role) or _change_logins(role, update)
    while wait is None:
        step = steps[update.step] if update.step < len(steps) else EVERYTHING
        # Old instances cannot serve beside a canary once the password has changed.
        if step.run is None and databases_changing_logins(role):
            step = EVERYTHING
        if step.run is not None:
            wait = _run(role, update, step.run)
        else:
            assert step.share is not None
            wait = _reach(role, update, step.share) or _hold(role, update, step.hold)
        if wait is None and update.step >= len(steps):
            settings = role.declaration.update
            is_verified = settings.strategy == "blue-green" and not update.rollback
            return _hold(role, update, settings.verify) if is_verified else None
        if wait is None:
            _next_step(role, update)
    return wait


def go_back(role: RoleRound, update: RevertingUpdate) -> Wait | None:
    """Bring the old instances back. Returns None once they are ready."""
    return _change_logins(role, update) or _reach(role, update, 100.0)


def _change_logins(role: RoleRound, update: Update) -> Wait | None:
    """Stop the clients, replace the databases that get other passwords, and wait until those are set.

    A revert goes on even if they cannot be set, because the same cause has probably kept them from changing.
    """
    databases = databases_changing_logins(role)
    pending = [name for name in databases if role.state.logins[name].is_due or role.state.logins[name].error]
    if update.phase is Phase.REVERTING:
        pending = [name for name in pending if role.state.logins[name].is_due]
    if not pending:
        return None
    if not update.goals and (wait := _await_start(role, update)) is not None:
        return wait
    clients = [name for name in role.changed_daemons(update.growing) if is_login_client(role, name)]
    running = [
        name for name in clients if role.placed(name, update.shrinking) or role.lingering(name, update.shrinking)
    ]
    for name in clients:
        # A service stops after those whose last requests may need it.
        if not any(other != name and name in role.declaration.with_dependencies([other]) for other in running):
            update.goals.setdefault(name, 0)
    if running:
        return _find_node_wait(role, running, update.growing) or Wait(WaitKind.DRAINING, running[0])
    for name in pending:
        _raise_goal(role, update, name, 100.0)
    return _find_node_wait(role, pending, update.growing) or Wait(WaitKind.LOGINS, pending[0])


def _await_start(role: RoleRound, update: Update) -> Wait | None:
    """Return the wait for the new images, which must not become part of a pause."""
    if not isinstance(update, AdvancingUpdate):
        return None
    unprepared = (find_unprepared(role, daemon) for daemon in role.changed_daemons(update.target))
    return _await_images(role, update) or next(filter(None, unprepared), None)


def run_migrations(role: RoleRound, update: MigrationUpdate) -> Wait | None:
    """Run the remaining migrations of an update that replaces no instance."""
    for command in migrations_of(role)[update.step :]:
        if (wait := _run(role, update, command)) is not None:
            return wait
        _next_step(role, update)
    return None


def find_partner_migrations(role: RoleRound) -> Wait | None:
    """Return the wait for a role named in `with` that has yet to run the commands before its new instances."""
    for other in (partner for partner in role.partners if partner.name in role.declaration.with_):
        update, commands = other.state.update, len(migrations_of(other))
        is_migrating = update is not None and update.phase is not Phase.REVERTING and update.step < commands
        if is_migrating or other.state.preparing_ts is not None or will_join(other, role):
            return Wait(WaitKind.PARTNER_MIGRATIONS, other.name)
    return None


def _next_step(role: RoleRound, update: AdvancingUpdate) -> None:
    update.step, update.step_ts, update.goal_ts = update.step + 1, role.now, role.now
    update.run = None
    if isinstance(update, ForwardUpdate):
        update.hold_ts, update.proceed = None, False


def _run(role: RoleRound, update: AdvancingUpdate, command: str) -> Wait | None:
    """Start the step's command if needed. Returns None once it has succeeded."""
    if update.run is None:
        if (wait := _start_dependencies(role, update, command)) is not None:
            return wait
        if (earlier := jobs.find_unfinished_run(role, command)) is not None:
            return earlier
        update.run = jobs.start_step(role, command, update.target)
    if update.run is None:
        return Wait(WaitKind.JOB_NODE, command, reason=jobs.why_not_startable(role, command, update.target))
    ended = jobs.outcome(role, update.run)
    if ended is not None:
        return None if ended.ok else Wait(WaitKind.JOB, command, "its node")
    run = role.state.runs[update.run]
    return Wait(WaitKind.JOB, command, run.host, until=run.deadline_ts + jobs.DEADLINE_GRACE_MS + 1_000)


def _start_dependencies(role: RoleRound, update: Update, command: str) -> Wait | None:
    """Start the daemons in the command's `after` that are new, or changed and down. Returns None once all are ready."""
    starting = []
    for daemon in role.declaration.with_dependencies(role.declaration.commands[command].after):
        if daemon not in update.goals and is_up(role, daemon):
            continue
        if role.is_unchanged(daemon):
            override = role.state.overrides.get(daemon)
            is_stopped = override is not None and override.count == 0
            kind = WaitKind.STOPPED_DEPENDENCY if is_stopped else WaitKind.DEPENDENCY
            return _find_node_wait(role, [daemon], role.state.slot) or Wait(kind, daemon, command)
        starting.append(daemon)
    return _reach(role, update, 100.0, starting) if starting else None


def is_up(role: RoleRound, daemon: str) -> bool:
    """Return whether the current version of a daemon is ready, or has completed."""
    slot = role.state.slot
    ready = role.ready(daemon, slot, role.placed(daemon, slot), since=role.state.version_ts)
    completion = role.state.completed.get(daemon)
    return ready > 0 or (completion is not None and not completion.has_failed)


def _hold(role: RoleRound, update: ForwardUpdate, hold_s: float) -> Wait | None:
    """Begin a canary's `hold`, or blue-green's `verify`. Returns None once it has passed."""
    if update.hold_ts is None:
        update.hold_ts = role.now
    if update.proceed or hold_s <= 0:
        return None
    if math.isinf(hold_s):
        return Wait(WaitKind.OPERATOR)
    ends_at = update.hold_ts + int(hold_s * 1000)
    if role.now < ends_at:
        return Wait(WaitKind.HOLD, until=ends_at)
    doubt = why_undecided(role)
    return None if doubt is None else Wait(WaitKind.VERDICT, reason=doubt)


def _reach(role: RoleRound, update: Update, share: float, daemons: Sequence[str] = ()) -> Wait | None:
    """Raise the goals of the changed daemons. Returns None once that share of each is ready in the growing slot."""
    if isinstance(update, AdvancingUpdate) and (wait := _await_images(role, update)) is not None:
        return wait
    waits: list[Wait] = []
    # A daemon that restarts with another waits for that one, except in a revert, which has no time to lose.
    release = ReleaseSpec() if update.phase is Phase.REVERTING else role.release_in(update.growing)
    changed = itertools.filterfalse(role.is_unchanged, daemons or role.declaration.daemons)
    dependents = {daemon: release.with_dependents([daemon]) for daemon in changed}
    for daemon in sorted(dependents, key=lambda daemon: -len(dependents[daemon])):
        if any(daemon in dependents[wait.subject] for wait in waits):
            continue
        if (wait := find_unprepared(role, daemon)) is not None:
            waits.append(wait)
        elif not _daemon_reached(role, update, daemon, update.growing, _raise_goal(role, update, daemon, share)):
            waits.append(_find_instance_wait(role, update, daemon))
    unreached = [wait.subject for wait in waits]
    for daemon in unreached:
        if role.is_draining(daemon, update.shrinking):
            return Wait(WaitKind.DRAINING, daemon)
        # The new release's time limit does not allow for a removed worker's `stop_grace_period`.
        if (worker := find_exiting_worker(role, daemon)) is not None:
            return Wait(WaitKind.DRAINING, worker)
    if waits:
        until = min((wait.until for wait in waits if wait.until is not None), default=None)
        return _find_node_wait(role, unreached, update.growing) or waits[0]._replace(until=until)
    return Wait(WaitKind.INGRESS) if share >= 100 and not daemons and awaits_ingress(role) else None


def _raise_goal(role: RoleRound, update: Update, daemon: str, share: float) -> int:
    """Raise a daemon's goal by a batch whenever the last one is ready. Return the goal that completes the share."""
    whole = _units(role, update, daemon)
    at_once = update_order(role, daemon) in (Order.STOP_ALL_FIRST, Order.SIDE_BY_SIDE)
    limit = 0 if at_once and share < 100 else part(whole, share)
    # A new daemon starts in full: others may need it, and there is nothing to compare a canary with.
    if daemon not in role.state.slots[update.shrinking].daemons:
        limit = whole
    rolling_batch = 1 if daemon in role.hosts else max(1, batch_size(role, daemon, whole))
    batch = limit if at_once else rolling_batch
    while True:
        goal = min(update.goals.get(daemon, 0), limit)
        following = min(limit, goal + batch)
        any_age = following <= starts_ahead(role, daemon)
        if daemon in update.goals and (
            goal == limit or not _daemon_reached(role, update, daemon, update.growing, goal, any_age=any_age)
        ):
            return limit
        update.goals[daemon] = following
        update.goal_ts = role.now


def _find_node_wait(role: RoleRound, daemons: Sequence[str], slot: str) -> Wait | None:
    """Return the wait of a daemon that lacks only a node whose verwalter is stopped, or that is in maintenance."""
    for daemon in daemons:
        unmanaged = _unmanaged_hosts(role, daemon)
        elsewhere = {host: count for host, count in role.placed(daemon, slot).items() if host not in unmanaged}
        kept = [host for name in role.state.slots for host in role.placed(daemon, name, in_maintenance=True)]
        if (unmanaged or kept) and role.ready(daemon, slot, elsewhere, any_age=True) == sum(elsewhere.values()):
            if unmanaged:
                return Wait(WaitKind.UNMANAGED_NODE, daemon, name_nodes(unmanaged))
            return Wait(WaitKind.MAINTENANCE, daemon, min(kept))
    return None


def _unmanaged_hosts(role: RoleRound, daemon: str) -> set[str]:
    """Return the nodes with a stopped verwalter on which the daemon runs, or has to."""
    stopped = {host for host, node in role.nodes.items() if node.state == "unmanaged" and node.mode != "maintenance"}
    if not stopped:
        return stopped
    hosts = set(role.hosts.get(daemon, ()))
    pinned = pinned_hosts(role)
    for name, slot in role.state.slots.items():
        hosts.update(role.placed(daemon, name))
        if daemon in slot.daemons:
            hosts.update(host for host in stopped if role.lingering(daemon, name, host))
            hosts.update(pinned[volume] for volume in slot.daemons[daemon].volumes if volume in pinned)
    return hosts & stopped


def _find_instance_wait(role: RoleRound, update: Update, daemon: str) -> Wait:
    slot = update.growing
    placed = role.placed(daemon, slot)
    if not placed:
        kind = WaitKind.START
    elif role.stopping_instances(daemon, slot):
        kind = WaitKind.EXIT
    elif role.ready(daemon, slot, placed, any_age=True) < sum(placed.values()):
        kind = WaitKind.READINESS
    else:
        kind = WaitKind.STABILITY
    return Wait(kind, daemon, role.state.slots[slot].version)


def _units(role: RoleRound, update: Update, daemon: str) -> int:
    """Return what goals count: instances, or nodes for a `per-node` daemon."""
    if daemon in role.hosts:
        return len(role.hosts[daemon])
    # Old instances on a node in maintenance have never left, so a revert need not bring them back.
    kept = role.placed(daemon, update.growing, in_maintenance=True) if update.phase is Phase.REVERTING else {}
    return replaceable(update, daemon, max(0, role.wanted[daemon] - sum(kept.values())))


def part(whole: int, share: float) -> int:
    """Return a percentage of a count, rounded down, but at least one out of two or more."""
    return whole if share >= 100 else max(int(whole * share // 100), 1 if whole >= 2 and share > 0 else 0)


def _daemon_reached(
    role: RoleRound, update: Update, daemon: str, growing: str, goal: int, *, any_age: bool = False
) -> bool:
    """Return whether so many of the growing side serve. The other side shrinks in the same round."""
    if daemon not in role.state.slots[growing].daemons:
        return True
    placed = role.placed(daemon, growing)
    if daemon not in role.hosts:
        return role.ready(daemon, growing, placed, since=update.goal_ts, any_age=any_age) >= goal
    return all(
        role.ready(daemon, growing, {host: placed.get(host, 0)}, since=update.goal_ts)
        >= replaceable(update, daemon, wanted, host)
        for host, wanted in sorted(role.hosts[daemon].items())[:goal]
    )


def _await_images(role: RoleRound, update: AdvancingUpdate) -> Wait | None:
    """Wait up to two minutes for eligible nodes that lack a new image, and for any without assets or protection."""
    slot = update.target
    lacking = set()
    for daemon in role.declaration.daemons.keys() & role.changed_daemons(slot):
        setup, rules = role.state.slots[slot].daemons[daemon], role.declaration.daemons[daemon].placement
        request = Request(
            role=role.name, daemon=daemon, rules=rules, sandbox=role.sandbox,
            wanted={}, images={slot: setup.image}, needs={},
        )  # fmt: skip
        lacking |= {host for host, node in role.nodes.items() if exclusion(request, node, slot) == NO_IMAGE}
    kind = WaitKind.IMAGE
    if not lacking:
        kind, lacking = WaitKind.ASSETS, find_nodes_without_assets(role)
    if not lacking:
        kind = WaitKind.PROTECTION
        lacking = find_nodes_without_protection(role, is_announced=update.image_ts not in (None, role.now))
    if not lacking:
        return None
    if update.image_ts is None:
        update.image_ts = role.now
    if role.now - update.image_ts >= IMAGES_WITHIN_MS:
        return None
    update.goal_ts = role.now if not update.goals else update.goal_ts
    return Wait(kind, ", ".join(sorted(lacking)[:5]), until=update.image_ts + IMAGES_WITHIN_MS)
