"""Advance an update: migrations, canary steps, rolling batches and the blue-green switch.

Each round first judges the new instances, which may pause or revert the update, and then does the work of its `Phase`.

Going forward, an update takes its declared steps in order, and then replaces whatever is left. It starts no instance
itself: it raises `goals`, the number of new instances per daemon, each time the previous batch is ready, and
`pacing.py` turns goals into instance counts. Reverting is the same process with the two slots swapped, but it has no
steps and no time limit, because there is nothing else to return to.

`up-timeout` counts from the last progress. It is suspended during a wait that says nothing against the release, such
as a backup or a drain. Whatever waits requests a round for its deadline, and describes itself in `waits_for`. That
text is only for people.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence
from typing import Final

from manor.model.declaration import Step
from manor.model.names import name_nodes
from manor.model.responses import Phase
from manor.model.role_state import Update
from manor.model.rules.failing_checks import note_failing_checks
from manor.model.rules.handover import awaits_ingress
from manor.model.rules.pacing import Order, batch_size, starts_ahead, update_order
from manor.model.rules.role import RoleRound
from manor.model.rules.starts import (
    describe_initialization,
    final_failure,
    initializing_daemon,
    is_database_initializing,
)
from manor.model.rules.volume_groups import pinned_hosts
from manor.verwalter.scheduler.roles import jobs
from manor.verwalter.scheduler.roles.auto_update import will_join
from manor.verwalter.scheduler.roles.data_checks import awaits_baseline
from manor.verwalter.scheduler.roles.database_stores import find_empty_start
from manor.verwalter.scheduler.roles.migrations import migrations_of
from manor.verwalter.scheduler.roles.placement import NO_IMAGE, Request, exclusion
from manor.verwalter.scheduler.roles.preparation import awaits_preparation
from manor.verwalter.scheduler.roles.rollback import fail_update, revert_update
from manor.verwalter.scheduler.roles.slots import activate, finish
from manor.verwalter.scheduler.roles.unready_successors import find_safe_rollback, forget_unready
from manor.verwalter.scheduler.roles.update_health import awaits_health, track_previous_owner, why_unhealthy
from manor.verwalter.scheduler.roles.volumes import has_locked_volume
from manor.verwalter.scheduler.roles.watch_judge import why_undecided

# After this long, an update does without the nodes that lack its image.
IMAGES_WITHIN_MS: Final = 120_000

# The backoff between the attempts at a first version's migration doubles from the first value up to the second.
RETRY_MS: Final = (1_000, 10_000)
EVERYTHING: Final = Step(share=100.0)


def advance(role: RoleRound) -> None:
    """Let the update go on as far as it may in this round."""
    state = role.state
    update = state.update
    assert update is not None
    track_previous_owner(role, update)
    note_failing_checks(role, update)
    if update.is_paused:
        if not _has_pause_expired(role, update):
            return
        revert_update(role, "it was paused for too long")
    if has_locked_volume(role):
        _suspend_timeout(role, update)
    match state.phase:
        case Phase.MIGRATING:
            _run_only_migrations(role, update)
            return
        case Phase.PROGRESSING | Phase.HOLDING | Phase.SWITCHED:
            if awaits_baseline(role):
                return
            _judge_new_instances(role, update)
        case Phase.REVERTING:
            forget_unready(update)
    if update.is_paused or awaits_health(role):
        return
    match state.phase:
        case Phase.PROGRESSING | Phase.HOLDING if not _waits_for_migrations(role):
            _go_forward(role, update)
        case Phase.SWITCHED:
            _keep_old(role, update)
    # If a step has just failed, reverting starts in the same round.
    if state.phase is Phase.REVERTING and _reached(role, update.source, 100.0):
        finish(role, update.source)


def _has_pause_expired(role: RoleRound, update: Update) -> bool:
    """Return whether the pause has lasted for `pause-limit`. Sets `waits_for`."""
    assert update.paused_ts is not None
    role.waits_for = f"paused: {update.reason}" if update.reason else "paused"
    limit = role.declaration.update.pause_limit
    if limit is None:
        return False
    ends_at = update.paused_ts + int(limit * 1000)
    role.wake(ends_at)
    return role.now >= ends_at


def _judge_new_instances(role: RoleRound, update: Update) -> None:
    """Revert or pause the update if they have failed, unless one of them may be initializing its data."""
    empty = find_empty_start(role)
    if empty is not None and not is_database_initializing(role, besides=empty.daemon):
        # Whatever `on-failure` says: there is nothing to inspect, and the service is down until the rollback.
        revert_update(role, empty.reason, [role.entry(empty.daemon, update.target)])
    elif (fault := find_safe_rollback(role)) is not None:
        fail_update(role, fault)
    elif (daemon := initializing_daemon(role)) is not None:
        role.waits_for = describe_initialization(role, daemon)
        _suspend_timeout(role, update)
    elif fault := final_failure(role, update.target) or why_unhealthy(role):
        fail_update(role, fault)


def _suspend_timeout(role: RoleRound, update: Update) -> None:
    """Keep at least half of `up-timeout` for what follows a wait that says nothing against the release."""
    half_ms = int(role.declaration.update.up_timeout * 500)
    if role.now - update.goal_ts >= half_ms:
        update.goal_ts = role.now
    role.wake(update.goal_ts + half_ms + 1)


def _go_forward(role: RoleRound, update: Update) -> None:
    steps = role.declaration.steps
    while update.phase is not Phase.REVERTING and not update.is_paused:
        step = steps[update.step] if update.step < len(steps) else EVERYTHING
        if step.run is not None:
            if not _has_run(role, update, step.run):
                return
        else:
            assert step.share is not None
            if not _reached(role, update.target, step.share) or not _hold_is_over(role, update, step):
                return
            if update.step >= len(steps):
                verify = role.declaration.update.verify if role.declaration.update.strategy == "blue-green" else 0.0
                role.complete = update.rollback or _hold_is_over(role, update, Step(share=100.0, hold=verify))
                return
        _next_step(role, update)


def _run_only_migrations(role: RoleRound, update: Update) -> None:
    """Run the remaining migrations, then end the update. No health check applies: the release may fail until then."""
    for command in migrations_of(role)[update.step :]:
        if not _has_run(role, update, command):
            return
        _next_step(role, update)
    finish(role, update.source)


def _next_step(role: RoleRound, update: Update) -> None:
    update.step, update.step_ts, update.goal_ts = update.step + 1, role.now, role.now
    update.run, update.hold_ts, update.proceed = None, None, False


def _has_run(role: RoleRound, update: Update, command: str) -> bool:
    """Return whether the step's command has succeeded; starts it if needed."""
    if update.run is None:
        if not _dependencies_ready(role, update, command):
            return False
        if (earlier := jobs.unfinished_run(role, command)) is not None:
            role.waits_for = earlier
            return False
        update.run = jobs.start_step(role, command, update.target)
    if update.run is None:
        role.waits_for = f"a node that can run {command}: {jobs.why_not_startable(role, command, update.target)}"
        _check_timeout(role, update, role.waits_for)
        return False
    ended = jobs.outcome(role, update.run)
    if ended is None:
        role.waits_for = f"{command} to finish on {role.state.runs[update.run].host}"
        role.wake(role.state.runs[update.run].deadline_ts + jobs.DEADLINE_GRACE_MS + 1_000)
        return False
    if not ended.ok:
        fail_update(role, f"{command} failed: {ended.text}", entries=[command])
    return ended.ok


def _dependencies_ready(role: RoleRound, update: Update, command: str) -> bool:
    """Return whether the daemons in the command's `after` are ready.

    Those that are new, or changed and down, start first.
    """
    starting = []
    for daemon in role.declaration.with_dependencies(role.declaration.commands[command].after):
        if daemon not in update.goals and _is_up(role, daemon):
            continue
        if role.is_unchanged(daemon):
            role.waits_for = f"{daemon}, which {command} needs"
            override = role.state.overrides.get(daemon)
            if override is not None and override.count == 0:
                role.waits_for += f" but which is stopped (`manor start {role.name}/{daemon}` starts it)"
            if not _awaits_unmanaged(role, update, [daemon], role.state.slot):
                _check_timeout(role, update, role.waits_for)
            return False
        starting.append(daemon)
    return not starting or _reached(role, update.target, 100.0, starting)


def _is_up(role: RoleRound, daemon: str) -> bool:
    slot = role.state.slot
    ready = role.ready(daemon, slot, role.placed(daemon, slot), since=role.state.version_ts)
    return ready > 0 or daemon in role.state.completed


def _waits_for_migrations(role: RoleRound) -> bool:
    """Return whether a role named in `with` has yet to run the commands that precede its new instances."""
    for other in (partner for partner in role.partners if partner.name in role.declaration.with_):
        update, commands = other.state.update, len(migrations_of(other))
        is_migrating = update is not None and update.phase is not Phase.REVERTING and update.step < commands
        if is_migrating or other.state.preparing_ts is not None or will_join(other, role):
            role.waits_for = f"the migrations of {other.name}"
            return True
    return False


def _hold_is_over(role: RoleRound, update: Update, step: Step) -> bool:
    """Return whether a canary's `hold`, or blue-green's `verify`, has passed."""
    if update.hold_ts is None:
        update.hold_ts = role.now
    if update.proceed or step.hold <= 0:
        return True
    if math.isinf(step.hold):
        role.waits_for = _proceed_command(role)
        return False
    ends_at = update.hold_ts + int(step.hold * 1000)
    role.wake(ends_at)
    role.waits_for = f"this step to end at {_clock(ends_at)}"
    if role.now >= ends_at and (doubt := why_undecided(role)):
        role.waits_for = f"a verdict ({doubt}), or for {_proceed_command(role)}"
        return False
    return role.now >= ends_at


def _proceed_command(role: RoleRound) -> str:
    return f"somebody to run `manor proceed -p {role.name}`"


def _reached(role: RoleRound, growing: str, share: float, daemons: Sequence[str] = ()) -> bool:
    """Return whether that share of each changed daemon is ready in the growing slot.

    If not, raise its goal when possible.
    """
    update = role.state.update
    assert update is not None
    if update.phase is not Phase.REVERTING and _waits_for_images(role, update, growing):
        return False
    unreached = []
    for daemon in itertools.filterfalse(role.is_unchanged, daemons or role.declaration.daemons):
        if awaits_preparation(role, daemon):
            unreached.append(daemon)
            continue
        limit = _raise_goal(role, update, daemon, share)
        if not _daemon_reached(role, update, daemon, growing, limit):
            unreached.append(daemon)
            role.waits_for = role.waits_for or _describe_wait(role, update, daemon, growing)
    if unreached:
        if any(role.is_draining(daemon, update.shrinking) for daemon in unreached):
            _suspend_timeout(role, update)
        elif not _awaits_unmanaged(role, update, unreached, growing):
            _check_timeout(role, update, role.waits_for or "")
        return False
    if share >= 100 and not daemons and awaits_ingress(role):
        role.waits_for = "the ingress to move domains and ports"
        return False
    return True


def _raise_goal(role: RoleRound, update: Update, daemon: str, share: float) -> int:
    """Raise a daemon's goal by a batch whenever the last one is ready. Return the goal that completes the share."""
    whole = units(role, daemon)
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


def _awaits_unmanaged(role: RoleRound, update: Update, daemons: Sequence[str], slot: str) -> bool:
    """Return whether a daemon lacks only a node whose verwalter is stopped. That says nothing against the release."""
    for daemon in daemons:
        unmanaged = _unmanaged_hosts(role, daemon)
        elsewhere = {host: count for host, count in role.placed(daemon, slot).items() if host not in unmanaged}
        if unmanaged and role.ready(daemon, slot, elsewhere, any_age=True) == sum(elsewhere.values()):
            role.waits_for = f"manor on {name_nodes(unmanaged)}, where {daemon} runs; it does not respond"
            _suspend_timeout(role, update)
            return True
    return False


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


def _describe_wait(role: RoleRound, update: Update, daemon: str, slot: str) -> str:
    subject = f"{daemon} of {role.state.slots[slot].version}"
    placed = role.placed(daemon, slot)
    if not placed and role.is_draining(daemon, update.shrinking):
        return f"the previous {daemon} to finish its requests"
    if not placed:
        return f"{subject} to start"
    if role.stopping_instances(daemon, slot):
        return f"an earlier {daemon} to exit, for up to its `stop_grace_period`"
    if role.ready(daemon, slot, placed, any_age=True) < sum(placed.values()):
        return f"{subject} to become ready"
    return f"{subject} to stay up"


def units(role: RoleRound, daemon: str) -> int:
    """Return what goals count: instances, or nodes for a `per-node` daemon."""
    return len(role.hosts[daemon]) if daemon in role.hosts else role.wanted[daemon]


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
        role.ready(daemon, growing, {host: placed.get(host, 0)}, since=update.goal_ts) >= role.hosts[daemon][host]
        for host in sorted(role.hosts[daemon])[:goal]
    )


def _waits_for_images(role: RoleRound, update: Update, slot: str) -> bool:
    """Wait up to two minutes for eligible nodes that lack a new image."""
    lacking = set()
    for daemon in role.declaration.daemons.keys() & role.changed_daemons(slot):
        setup, rules = role.state.slots[slot].daemons[daemon], role.declaration.daemons[daemon].placement
        request = Request(
            role=role.name, daemon=daemon, rules=rules, sandbox=role.sandbox,
            wanted={}, images={slot: setup.image}, needs={},
        )  # fmt: skip
        lacking |= {host for host, node in role.nodes.items() if exclusion(request, node, slot) == NO_IMAGE}
    if not lacking:
        return False
    if update.image_ts is None:
        update.image_ts = role.now
    if role.now - update.image_ts >= IMAGES_WITHIN_MS:
        return False
    update.goal_ts = role.now if not update.goals else update.goal_ts
    role.wake(update.image_ts + IMAGES_WITHIN_MS)
    role.waits_for = f"the image on {', '.join(sorted(lacking)[:5])}"
    return True


# Completion.


def complete(role: RoleRound) -> None:
    """End an update whose new instances are all ready, once those of the role's partners are too."""
    update = role.state.update
    if update is None or not role.complete:
        return
    for other in role.partners if role.incoming_version is not None else ():
        if will_join(other, role) or (other.incoming_version not in (None, other.state.version) and not other.complete):
            role.waits_for = f"the update of {other.name}"
            return
    if role.declaration.update.strategy != "blue-green":
        finish(role, update.target)
        return
    source = role.state.version
    activate(role, update.target, auto=update.auto)
    update.switched_ts = role.state.version_ts = role.now
    role.say(f"switched {source} -> {role.state.version}")
    _keep_old(role, update)


def _keep_old(role: RoleRound, update: Update) -> None:
    assert update.switched_ts is not None
    ends_at = update.switched_ts + int(role.declaration.update.keep_old * 1000)
    role.wake(ends_at)
    role.waits_for = f"the end of the old instances at {_clock(ends_at)}"
    if role.now >= ends_at:
        finish(role, update.target)


def _check_timeout(role: RoleRound, update: Update, what: str) -> None:
    """Fail an update that makes no progress within `up-timeout`. A rollback has no time limit."""
    if update.phase is Phase.REVERTING:
        return
    ends_at = update.goal_ts + int(role.declaration.update.up_timeout * 1000)
    role.wake(ends_at)
    if role.now >= ends_at and not _still_waits_for_images(update, role.now):
        trouble = role.trouble(update.target)
        why = f"no progress within {role.declaration.update.up_timeout:g} s; waited for {what}"
        fail_update(role, f"{why}; {trouble}" if trouble else why)


def _still_waits_for_images(update: Update, now: int) -> bool:
    return update.image_ts is not None and now - update.image_ts < IMAGES_WITHIN_MS


# Before a first version.


def prepare_first(role: RoleRound) -> bool:
    """Run a first version's migrations; True when they are done. They are retried while the database starts."""
    state, steps = role.state, role.declaration.steps
    while state.preparing_ts is not None:
        if _waits_for_migrations(role):
            return False
        step = steps[state.preparing] if state.preparing < len(steps) else EVERYTHING
        if step.run is None:
            state.preparing_ts, state.preparing, state.preparing_run, state.preparing_tries = None, 0, None, 0
            return True
        ended = jobs.outcome(role, state.preparing_run) if state.preparing_run is not None else None
        if ended is not None and ended.ok:
            state.preparing, state.preparing_run = state.preparing + 1, None
            state.preparing_ts, state.preparing_tries = 0, 0
            continue
        role.waits_for = f"{step.run}{f', which failed: {ended.text}' if ended is not None else ''}"
        if state.preparing_run is not None and ended is None:
            return False
        if down := [daemon for daemon in role.declaration.commands[step.run].after if not _is_up(role, daemon)]:
            role.waits_for = f"{down[0]}, which {step.run} needs"
            return False
        if (earlier := jobs.unfinished_run(role, step.run)) is not None:
            role.waits_for = earlier
            return False
        retry_ts = state.preparing_ts + min(RETRY_MS[0] << state.preparing_tries, RETRY_MS[1])
        if role.now < retry_ts:
            role.wake(retry_ts)
            return False
        state.preparing_run = jobs.start_step(role, step.run, state.slot)
        if state.preparing_run is None:
            role.waits_for = f"{step.run}: {jobs.why_not_startable(role, step.run, state.slot)}"
            # No timer is needed, because a node's report triggers the next round.
            return False
        state.preparing_ts, state.preparing_tries = role.now, min(state.preparing_tries + 1, 10)
        return False
    return True


def needed_first(role: RoleRound) -> list[str]:
    """Return the daemons that start before a first version's migrations, because those depend on them.

    One that is ready already, because `manor run` has started it, keeps running too.
    """
    commands = migrations_of(role)[: role.state.preparing + 1]
    needed = [daemon for name in commands for daemon in role.declaration.commands[name].after]
    slot = role.state.slot
    ready = [name for name in role.declaration.daemons if role.is_serving(name, slot)]
    return role.declaration.with_dependencies([*needed, *ready])


def _clock(moment_ms: int) -> str:
    seconds = moment_ms // 1000 % 86_400
    return f"{seconds // 3600:02}:{seconds // 60 % 60:02}:{seconds % 60:02} UTC"
