"""Updates: rolling, canary (steps with a `share`), restart and blue-green; their pace, health, and the way back.

Theory of operation. An update leads from one slot of a role to the other. It asks for more and more instances of the
growing side (`goals`), each time as soon as the last ones serve; `pace` says how many of each side may stand meanwhile,
so that there are never fewer than wanted. Forward the target grows, backward the source: everything else is the same.
What waits says for what, and asks for a round at the moment when that may have changed.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

from manor.verwalter.scheduler.roles import jobs
from manor.verwalter.scheduler.roles.declaration import Step
from manor.verwalter.scheduler.roles.placement import Request, exclusion
from manor.verwalter.scheduler.roles.role import RoleRound
from manor.verwalter.scheduler.roles.state import Failure, Slot, Update

IMAGES_WITHIN_MS: Final = 120_000  # then an update does without the nodes that lack the image
RETRY_MS: Final = (1_000, 10_000)  # of the commands before a first version: doubled from the first to the last
FAILURES_MAX: Final = 3.0
FAILURES: Final = 'sum(increase(lithos_failures_total{{sandbox="{sandbox}",process=~"$new"}}[1m]))'
EVERYTHING: Final = Step(share=100.0)


def pace(
    wanted: int, growing: int, shrinking: int, goal: int, ready: int, *, surge: int, unavailable: int
) -> tuple[int, int]:
    """The next counts of the growing and the shrinking side, never fewer than `wanted - unavailable` serving.

    Wanted 10, goal 2, surge 1: 1 + 10, (one is ready) 2 + 9, (two are ready) 2 + 8.
    """
    unavailable = max(unavailable, 1 if surge == 0 else 0)  # otherwise nothing could ever move
    shrinking = max(0, wanted - goal, min(shrinking, wanted - unavailable - ready))
    # What grows never loses instances to arithmetic, as when an update turns back half-way.
    return max(min(goal, wanted + surge - shrinking), min(growing, wanted), 0), shrinking


def begin(this: RoleRound, version: str, *, auto: bool = False) -> None:
    """Start the way to a version; also to the present one, with what its instances are started with now."""
    state = this.state
    target = "b" if state.slot == "a" else "a"
    if not has_served(this):  # one that cannot start may keep all others from starting: this one is the first
        state.place = {}
        replace(this, target, version)
        state.preparing_ts, state.preparing, state.preparing_run, state.preparing_tries = 0, 0, None, 0
        return
    state.slots = {state.slot: state.slots[state.slot], target: this.new_slot(version)}
    state.place = {
        daemon: {state.slot: slots[state.slot]} for daemon, slots in state.place.items() if state.slot in slots
    }
    state.update = Update(
        id=f"{this.now}-{version}",
        source=state.slot,
        target=target,
        started_ts=this.now,
        step_ts=this.now,
        goal_ts=this.now,
        auto=auto,
    )


def replace(this: RoleRound, slot: str, version: str) -> None:
    """There is nothing but this version any more; no update leads there."""
    state = this.state
    state.update = None
    state.slot, state.slots = slot, {slot: this.new_slot(version)}
    state.version, state.version_ts = version, this.now


def advance(this: RoleRound) -> None:
    """Let the update go on as far as it may in this round."""
    update, settings = this.state.update, this.role.update
    assert update is not None
    if update.paused_ts is not None:
        this.waits_for = f"paused{f': {update.reason}' if update.reason else ''}"
        if settings.pause_limit is None:
            return
        ends_at = update.paused_ts + int(settings.pause_limit * 1000)
        this.wake(ends_at)
        if this.now < ends_at:
            return
        turn_back(this, "it was paused for too long")
    if not update.backward and (trouble := _sick(this)):
        _fail(this, trouble)
    if this.state.update is None or update.paused_ts is not None or is_blind(this):
        return
    if update.switched_ts is not None:
        _keep_old(this, update)
        return
    if not update.backward:
        _go_forward(this, update)
    if update.backward and this.state.update is update and _reached(this, update.source, 100.0):
        finish(this, update.source)


def _go_forward(this: RoleRound, update: Update) -> None:
    steps = this.role.update.steps
    while not update.backward and update.paused_ts is None:
        step = steps[update.step] if update.step < len(steps) else EVERYTHING
        if step.run is not None:
            if not _has_run(this, update, step.run):
                return
        else:
            assert step.share is not None
            if not _reached(this, update.target, step.share) or not _is_held(this, update, step):
                return
            if update.step >= len(steps):
                if this.role.update.strategy == "blue-green":
                    _switch(this, update)
                else:
                    finish(this, update.target)
                return
        update.step, update.step_ts, update.goal_ts = update.step + 1, this.now, this.now
        update.run, update.hold_ts, update.proceed = None, None, False


def _has_run(this: RoleRound, update: Update, command: str) -> bool:
    """Whether the step's command has ended well; orders it first."""
    if update.run is None:
        update.run = jobs.start(this, command, update.target)
    if update.run is None:
        this.waits_for = f"a node that can run {command}"
        _look_at_clock(this, update, this.waits_for)
        return False
    ended = jobs.outcome(this, update.run)
    if ended is None:
        this.waits_for = f"the end of {command} on {this.state.runs[update.run].host}"
        this.wake(this.state.runs[update.run].deadline_ts + 61_000)
        return False
    if not ended.ok:
        _fail(this, f"{command} failed: {ended.text}", entries=[command])
    return ended.ok


def _is_held(this: RoleRound, update: Update, step: Step) -> bool:
    """Whether the time is over for which a reached share is watched; also blue-green's `verify`."""
    if update.hold_ts is None:
        update.hold_ts = this.now
    if update.proceed or step.hold <= 0:
        return True
    if math.isinf(step.hold):
        this.waits_for = "hold until `proceed`"  # the pages show their button for a hold
        return False
    ends_at = update.hold_ts + int(step.hold * 1000)
    this.wake(ends_at)
    this.waits_for = f"hold until {_clock(ends_at)}"
    return this.now >= ends_at


def _reached(this: RoleRound, growing: str, share: float) -> bool:
    """Whether every daemon has that share of its instances on the growing side, serving; else more are asked for."""
    update, settings = this.state.update, this.role.update
    assert update is not None
    if not update.backward and _waits_for_images(this, update, growing):
        return False
    reached = True
    for daemon in this.role.daemons:
        limit = part(units(this, daemon), share)
        while True:
            goal = min(update.goals.get(daemon, 0), limit)
            if daemon not in update.goals or (goal < limit and _daemon_reached(this, update, daemon, growing, goal)):
                batch = limit if settings.strategy != "rolling" else max(1, settings.batch.of(units(this, daemon)))
                update.goals[daemon] = min(limit, goal + (1 if daemon in this.hosts else batch))
                update.goal_ts = this.now
                continue
            break
        if not _daemon_reached(this, update, daemon, growing, limit):
            reached = False
            version = this.state.slots[growing].version
            this.waits_for = this.waits_for or f"{daemon} of {version} ({update.goals[daemon]} of {limit} begun)"
    if not reached:
        _look_at_clock(this, update, this.waits_for or "", only_forward=True)
    return reached


def units(this: RoleRound, daemon: str) -> int:
    """What goals count: instances, or nodes where there are so many on each."""
    return len(this.hosts[daemon]) if daemon in this.hosts else this.wanted[daemon]


def part(whole: int, share: float) -> int:
    """Rounded down, but at least one of two or more."""
    return whole if share >= 100 else max(int(whole * share // 100), 1 if whole >= 2 and share > 0 else 0)


def _daemon_reached(this: RoleRound, update: Update, daemon: str, growing: str, goal: int) -> bool:
    """Whether so many of the growing side serve. The other side shrinks in the same round."""
    if daemon not in this.state.slots[growing].daemons:
        return True
    placed = this.placed(daemon, growing)
    if daemon not in this.hosts:
        return this.ready(daemon, growing, placed, since=update.goal_ts) >= goal
    return all(
        this.ready(daemon, growing, {host: placed.get(host, 0)}, since=update.goal_ts) >= this.hosts[daemon][host]
        for host in sorted(this.hosts[daemon])[:goal]
    )


def counts(this: RoleRound, daemon: str) -> dict[str, int]:
    """Slot -> instances of a daemon that is counted in the cluster, the growing side last."""
    update, settings, wanted = this.state.update, this.role.update, this.wanted[daemon]
    if update is None:
        return {this.state.slot: wanted if daemon in this.state.slots[this.state.slot].daemons else 0}
    growing, shrinking = (update.source, update.target) if update.backward else (update.target, update.source)
    has_growing, has_shrinking = (daemon in this.state.slots[slot].daemons for slot in (growing, shrinking))
    if settings.strategy == "blue-green":
        both = {shrinking: wanted if not update.backward else 0, growing: wanted}
        return {slot: count if daemon in this.state.slots[slot].daemons else 0 for slot, count in both.items()}
    goal = min(update.goals.get(daemon, 0), wanted)
    if settings.strategy == "restart":
        started = goal > 0 or update.backward
        gone = not this.lingering(daemon, shrinking) and not sum(this.placed(daemon, shrinking).values())
        return {shrinking: 0 if started else wanted, growing: wanted if started and gone else 0}
    if not has_growing or not has_shrinking:
        return {shrinking: wanted - goal if has_shrinking else 0, growing: goal if has_growing else 0}
    placed = this.placed(daemon, growing)
    surge = (settings.max_surge or settings.batch).of(wanted)
    grows, shrinks = pace(
        wanted,
        sum(placed.values()),
        sum(this.placed(daemon, shrinking).values()),
        goal,
        this.ready(daemon, growing, placed, since=update.goal_ts),
        surge=surge,
        unavailable=settings.max_unavailable.of(wanted),
    )
    if update.backward:  # what has failed never grows again, not even where more are wanted now
        shrinks = min(shrinks, sum(this.placed(daemon, shrinking).values()))
    return {shrinking: shrinks, growing: grows}


def counts_on_nodes(this: RoleRound, daemon: str) -> dict[str, dict[str, int]]:
    """Slot -> host name -> instances, for daemons with so many on each node: node by node, in the order of names."""
    update, hosts = this.state.update, this.hosts[daemon]
    if update is None:
        return {this.state.slot: dict(hosts) if daemon in this.state.slots[this.state.slot].daemons else {}}
    growing, shrinking = (update.source, update.target) if update.backward else (update.target, update.source)
    result: dict[str, dict[str, int]] = {shrinking: {}, growing: {}}
    settings, goal = this.role.update, update.goals.get(daemon, 0)
    for number, (host, count) in enumerate(sorted(hosts.items())):
        here, there = this.placed(daemon, growing).get(host, 0), this.placed(daemon, shrinking).get(host, 0)
        ready = this.ready(daemon, growing, {host: here}, since=update.goal_ts)
        surge = (settings.max_surge or settings.batch).of(count)
        wanted = count if number < goal else 0
        grows, shrinks = pace(
            count, here, there, wanted, ready, surge=surge, unavailable=settings.max_unavailable.of(count)
        )
        for slot, number_there in ((growing, grows), (shrinking, shrinks)):
            if number_there and daemon in this.state.slots[slot].daemons:
                result[slot][host] = number_there
    return result


def _waits_for_images(this: RoleRound, update: Update, slot: str) -> bool:
    """Two minutes at most, for nodes that would get instances if they had the image."""
    lacking = set()
    for daemon, setup in this.state.slots[slot].daemons.items():
        rules = this.role.daemons[daemon].placement
        request = Request(
            role=this.name, daemon=daemon, rules=rules, sandbox=this.sandbox,
            wanted={}, images={slot: setup.image}, needs={},
        )  # fmt: skip
        lacking |= {host for host, node in this.nodes.items() if exclusion(request, node, slot) == "image not there"}
    if not lacking:
        return False
    if update.image_ts is None:
        update.image_ts = this.now
    if this.now - update.image_ts >= IMAGES_WITHIN_MS:
        return False
    update.goal_ts = this.now if not update.goals else update.goal_ts
    this.wake(update.image_ts + IMAGES_WITHIN_MS)
    this.waits_for = f"the image on {', '.join(sorted(lacking)[:5])}"
    return True


# The end, either way.


def finish(this: RoleRound, slot: str) -> None:
    state, update = this.state, this.state.update
    assert update is not None
    source, target = (state.slots[one].version for one in (update.source, update.target))
    state.update = None
    if slot == update.target:
        if source != target:
            state.previous = source
        state.version, state.version_ts = target, this.now
        this.say(f"updated {source} -> {target}" if source != target else f"all instances of {target} are new")
    else:
        if update.switched_ts is not None or state.version != source:
            state.version, state.version_ts = source, this.now
        this.say(f"back on {source}")
    state.slot = slot
    state.slots = {slot: state.slots[slot]}


def _switch(this: RoleRound, update: Update) -> None:
    """Blue-green: the new side serves, the old one stays for a while."""
    verify = this.role.update.verify
    if not update.proceed and verify > 0 and not _is_held(this, update, Step(share=100.0, hold=verify)):
        return
    state = this.state
    source, target = state.slots[update.source].version, state.slots[update.target].version
    state.slot, state.previous, state.version, state.version_ts = update.target, source, target, this.now
    update.switched_ts = this.now
    this.say(f"switched {source} -> {target}")
    _keep_old(this, update)


def _keep_old(this: RoleRound, update: Update) -> None:
    assert update.switched_ts is not None
    ends_at = update.switched_ts + int(this.role.update.keep_old * 1000)
    this.wake(ends_at)
    this.waits_for = f"the end of the old instances at {_clock(ends_at)}"
    if this.now >= ends_at:
        finish(this, update.target)


def turn_back(this: RoleRound, why: str | None) -> None:
    """Blue-green after the switch: at once. Otherwise the source grows again."""
    update = this.state.update
    assert update is not None
    if update.switched_ts is not None:
        finish(this, update.source)
        return
    update.backward, update.paused_ts, update.reason = True, None, why
    update.goals, update.goal_ts, update.run, update.hold_ts = {}, this.now, None, None
    version = this.state.slots[update.source].version
    this.say(f"turning back to {version}{f': {why}' if why else ''}")


def has_served(this: RoleRound) -> bool:
    """Whether an instance of the role was ever ready, if it has any."""
    state = this.state
    state.served = (
        state.served
        or not this.role.daemons
        or any(
            this.ready(daemon, slot, this.placed(daemon, slot)) for daemon in this.role.daemons for slot in state.slots
        )
    )
    return state.served


def is_lost(this: RoleRound) -> bool:
    """Whether no instance of some daemon serves, old or new: the version before may never have come up."""
    for daemon in this.role.daemons:
        placed = {slot: this.placed(daemon, slot) for slot in this.state.slots}
        if any(placed.values()) and not any(this.ready(daemon, slot, hosts) for slot, hosts in placed.items()):
            return True
    return False


def _fail(this: RoleRound, why: str, entries: Sequence[str] = ()) -> None:
    """`entries`: whose output says more; without them that of the new instances."""
    update = this.state.update
    assert update is not None
    slot = this.state.slots[update.target]
    target = slot.version
    if this.role.update.on_failure == "pause":
        update.paused_ts, update.reason = this.now, why
        this.say(f"update paused: {why}")
        return
    if target != this.state.slots[update.source].version:
        entries = entries or [f"{daemon}-{update.target}" for daemon in sorted(slot.daemons)]
        known = {name: one for name, one in this.state.failed.items() if name in this.versions.usable}
        this.state.failed = known | {target: Failure(ts=this.now, reason=why, entries=list(entries))}
    turn_back(this, why)


def _look_at_clock(this: RoleRound, update: Update, what: str, *, only_forward: bool = False) -> None:
    """An update that does not get further within `up-timeout` has failed. The way back has no such limit."""
    if update.backward and only_forward:
        return
    ends_at = update.goal_ts + int(this.role.update.up_timeout * 1000)
    this.wake(ends_at)
    if this.now >= ends_at and not update.backward and not _still_waits_for_images(update, this.now):
        trouble = this.trouble(update.target)
        why = f"no progress within {this.role.update.up_timeout:g} s; waited for {what}"
        _fail(this, f"{why}; {trouble}" if trouble else why)


def _still_waits_for_images(update: Update, now: int) -> bool:
    return update.image_ts is not None and now - update.image_ts < IMAGES_WITHIN_MS


# Health.


def health_query(this: RoleRound) -> dict[str, str]:
    """What to ask while an update runs."""
    update, health = this.state.update, this.role.update.health
    if update is None or this.sandbox is None:
        return {}
    text = health.metric if health is not None else FAILURES.format(sandbox=this.sandbox)
    for word, slot in (("$new", update.target), ("$old", update.source)):
        names = "|".join(sorted(this.state.slots[slot].daemons)) or "-"
        text = text.replace(word, f"({names})-{slot}(-[0-9]+)?")
    return {f"{this.name}.health": text}


def _sick(this: RoleRound) -> str | None:
    """Why the new side is not well; None if it is, or nobody says so. What was asked for must be answered, though."""
    health, update = this.role.update.health, this.state.update
    assert update is not None
    value = this.load("health")
    most = health.max if health is not None else FAILURES_MAX
    if value is not None and value > most:
        return f"{value:g} failures, at most {most:g} are allowed"
    return None


def is_blind(this: RoleRound) -> bool:
    """The administrator's own question about health was not answered: the update waits."""
    if this.role.update.health is None or this.state.update is None or this.state.update.backward:
        return False
    trouble = this.troubles.get(f"{this.name}.health")
    if trouble is not None:
        this.waits_for = f"an answer about health: {trouble}"
    return trouble is not None


# Before a first version.


def prepare_first(this: RoleRound) -> bool:
    """Whether the commands before the first `share` have succeeded: a new site needs its `migrate`, and that its
    database. They are tried again, soon at first: a database needs some seconds."""
    state, steps = this.state, this.role.update.steps
    while state.preparing_ts is not None:
        step = steps[state.preparing] if state.preparing < len(steps) else EVERYTHING
        if step.run is None:
            state.preparing_ts, state.preparing, state.preparing_run, state.preparing_tries = None, 0, None, 0
            return True
        ended = jobs.outcome(this, state.preparing_run) if state.preparing_run is not None else None
        if ended is not None and ended.ok:
            state.preparing, state.preparing_run = state.preparing + 1, None
            state.preparing_ts, state.preparing_tries = 0, 0
            continue
        this.waits_for = f"{step.run}{f', which failed: {ended.text}' if ended is not None else ''}"
        if state.preparing_run is not None and ended is None:
            return False
        retry_ts = state.preparing_ts + min(RETRY_MS[0] << state.preparing_tries, RETRY_MS[1])
        if this.now < retry_ts:
            this.wake(retry_ts)
            return False
        state.preparing_run = jobs.start(this, step.run, state.slot)
        if state.preparing_run is None:
            return False  # no node has the image yet: its report will wake us
        state.preparing_ts, state.preparing_tries = this.now, min(state.preparing_tries + 1, 10)
        return False
    return True


def differs(now: Slot, before: Slot) -> bool:
    """Whether instances would be started with something else today. Daemons that are new or gone do not count."""
    common = now.daemons.keys() & before.daemons.keys()
    return any(now.daemons[name] != before.daemons[name] for name in common)


def _clock(moment_ms: int) -> str:
    seconds = moment_ms // 1000 % 86_400
    return f"{seconds // 3600:02}:{seconds // 60 % 60:02}:{seconds % 60:02} UTC"
