"""Update order and pace: how many old and new instances of a daemon may run at this moment of an update."""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum

from manor.model.declaration import Update
from manor.model.responses import Phase
from manor.model.rules.handover import awaits_successor
from manor.model.rules.login_changes import is_login_client
from manor.model.rules.one_writer import awaits_predecessor, hands_over, must_stop_first, successors
from manor.model.rules.role import RoleRound, other_slot
from manor.model.rules.shipped_volumes import binding_volumes
from manor.model.rules.shortages import replaceable
from manor.model.rules.workers import is_worker, may_be_worker


class Order(Enum):
    START_FIRST = "start a batch of new instances, then stop as many old ones"
    STOP_FIRST = "stop a batch of old instances, then start as many new ones"
    STOP_ALL_FIRST = "never run two versions at the same time"
    SIDE_BY_SIDE = "blue-green: run both sets in full"


class PauseCause(Enum):
    ONE_WRITER = "it runs a database server, or its volume passes to or from another service"
    NEW_PASSWORD = "a database's password changes, so no old instance may outlast that"
    KEEPS_LAYER = "its successor takes over its writable layer"
    DECLARED = "its update order is `stop-first`"
    WRITES_VOLUME = "it can write to a volume"
    RESTART_STRATEGY = "the update strategy is `restart`"
    WORKER = "nothing connects to it"
    UNDECLARED_PORT = "it listens on no port that it declares, so it may be a worker"


def writable_volumes(role: RoleRound, daemon: str) -> list[str]:
    """Return the volumes that a version of the daemon can write to. A stored release may mark none read-only."""
    slots = (slot for slot, contents in role.state.slots.items() if daemon in contents.daemons)
    return sorted({volume for slot in slots for volume in writable_in_slot(role, slot, daemon)})


def writable_in_slot(role: RoleRound, slot: str, name: str) -> set[str]:
    """Return the volumes that a daemon or command of one slot can write to."""
    contents = role.state.slots[slot]
    setup = contents.daemons.get(name) or contents.commands.get(name)
    volumes = set() if setup is None else set(binding_volumes(role, setup))
    if not volumes:
        return volumes
    release = role.release_in(slot)
    process = release.daemons.get(name) or release.commands.get(name)
    return volumes if process is None else volumes - process.read_only_volumes


def pause_cause(role: RoleRound, daemon: str) -> PauseCause | None:
    """Return why the daemon stops before its successor starts, or None if the two overlap."""
    if must_stop_first(role, daemon):
        return PauseCause.ONE_WRITER
    if is_login_client(role, daemon):
        return PauseCause.NEW_PASSWORD
    if role.hands_layers_over(daemon):
        return PauseCause.KEEPS_LAYER
    declared = role.declaration.daemons[daemon].update_order
    if declared is not None:
        return PauseCause.DECLARED if declared == "stop-first" else None
    if writable_volumes(role, daemon):
        return PauseCause.WRITES_VOLUME
    if role.declaration.update.strategy == "restart":
        return PauseCause.RESTART_STRATEGY
    if is_worker(role, daemon) or hands_over(role, daemon):
        return PauseCause.WORKER
    return PauseCause.UNDECLARED_PORT if may_be_worker(role, daemon) else None


def update_order(role: RoleRound, daemon: str) -> Order:
    strategy = role.declaration.update.strategy
    if pause_cause(role, daemon) is None:
        return Order.SIDE_BY_SIDE if strategy == "blue-green" else Order.START_FIRST
    shares_volume = bool(writable_volumes(role, daemon)) and daemon not in role.hosts
    is_at_once = shares_volume or strategy == "restart" or is_login_client(role, daemon)
    return Order.STOP_ALL_FIRST if is_at_once else Order.STOP_FIRST


def stops_first(role: RoleRound, daemon: str) -> bool:
    return pause_cause(role, daemon) is not None


def keeps_clients_waiting(role: RoleRound, daemon: str) -> bool:
    """Return whether requests may wait between the daemon's stop and its start."""
    return pause_cause(role, daemon) not in (None, PauseCause.WORKER)


def batch_size(role: RoleRound, daemon: str, wanted: int) -> int:
    """Return how many instances are replaced at a time.

    A bad release is replaced all at once, unless the role limits its batches or the daemon would be down.
    """
    batch = role.declaration.update.batch
    is_urgent = role.is_leaving_bad_release and batch == Update().batch and not keeps_clients_waiting(role, daemon)
    return wanted if is_urgent else batch.of(wanted)


def starts_ahead(role: RoleRound, daemon: str) -> int:
    """Return how many new instances may run before any has reached `min-age`, if that exceeds a batch.

    Each node of the old instances holds one extra at some time during an update anyway.
    """
    update = role.state.update
    if update is None or update.phase is Phase.REVERTING:
        return 0
    if daemon in role.hosts or update_order(role, daemon) is not Order.START_FIRST:
        return 0
    process = role.daemon_record(daemon, update.target)
    if process is None or not process.start_ahead or role.declaration.update.max_surge is not None:
        return 0
    return len(role.placed(daemon, update.source))


def pace(
    wanted: int, growing: int, shrinking: int, goal: int, ready: int, *, surge: int, unavailable: int
) -> tuple[int, int]:
    """Return the next counts of the growing and the shrinking side, never fewer than `wanted - unavailable` serving.

    Wanted 10, goal 2, surge 1: 1 + 10, (one is ready) 2 + 9, (two are ready) 2 + 8.
    """
    unavailable = max(unavailable, 1 if surge == 0 else 0)  # otherwise nothing could ever move
    shrinking = max(0, wanted - goal, min(shrinking, wanted - unavailable - ready))
    # What grows never loses instances to arithmetic, as when an update is rolled back half-way.
    return max(min(goal, wanted + surge - shrinking), min(growing, wanted), 0), shrinking


def counts(role: RoleRound, daemon: str) -> dict[str, int]:
    """Return the instances per slot of a daemon with a cluster-wide count, the growing slot last."""
    update, wanted = role.state.update, role.wanted[daemon]
    goal = 0
    if update is not None and (replaced := update.goals.get(daemon)):
        # The instances without room pass to the growing slot with the first batch.
        goal = min(wanted, replaced + wanted - replaceable(update, daemon, wanted))
    return _split(role, daemon, wanted, goal, {slot: role.placed(daemon, slot) for slot in "ab"}, None)


def counts_on_nodes(role: RoleRound, daemon: str) -> dict[str, dict[str, int]]:
    """Return a `per-node` daemon's instances by slot and host. It is updated node by node, in the order of names."""
    update, placed = role.state.update, {slot: role.placed(daemon, slot) for slot in "ab"}
    nodes_begun = 0 if update is None else update.goals.get(daemon, 0)
    old = other_slot(role.state.slot) if update is None else update.shrinking
    blocked = (
        update_order(role, daemon) is Order.STOP_ALL_FIRST
        and not role.is_unchanged(daemon)
        and bool(placed[old] or role.lingering(daemon, old))
    )
    result: dict[str, dict[str, int]] = {}
    for number, (host, wanted) in enumerate(sorted(role.hosts[daemon].items())):
        here = {slot: {host: placed[slot].get(host, 0)} for slot in placed}
        for slot, count in _split(role, daemon, wanted, wanted if number < nodes_begun else 0, here, host).items():
            result.setdefault(slot, {})[host] = min(count, here[slot][host]) if blocked and slot != old else count
    return result


def _split(
    role: RoleRound, daemon: str, wanted: int, goal: int, placed: Mapping[str, Mapping[str, int]], host: str | None
) -> dict[str, int]:
    """Divide `wanted` instances between the slots, on one host or in the whole cluster."""
    state, update, settings = role.state, role.state.update, role.declaration.update
    if role.is_unchanged(daemon):
        return {state.slot: wanted}
    growing = state.slot if update is None else update.growing
    shrinking = other_slot(growing)
    grown, left = sum(placed[growing].values()), sum(placed[shrinking].values())
    if update is None or update.phase is Phase.SWITCHED:
        goal = wanted
    if stops_first(role, daemon):
        if goal and update_order(role, daemon) is Order.STOP_ALL_FIRST:
            goal = wanted
        grows, shrinks = min(grown, wanted), wanted - goal
        if update is not None and any(update.goals.get(successor) for successor in successors(role, daemon)):
            shrinks = 0
        if update is not None and daemon in update.goals and is_login_client(role, daemon):
            shrinks = 0
        if (
            grows < goal
            and left <= shrinks
            and role.lingering(daemon, shrinking, host or _holder(role, daemon)) <= shrinks
            and (grown or not awaits_predecessor(role, daemon))
        ):
            grows = goal
    elif update is None:
        grows, shrinks = wanted, 0
    elif update_order(role, daemon) is Order.SIDE_BY_SIDE:
        grows, shrinks = (wanted, 0) if update.phase is Phase.REVERTING else (goal, wanted)
    elif update.phase is Phase.REVERTING and daemon in update.shortages:  # there is no room to overlap
        grows, shrinks = max(goal, min(grown, wanted)), wanted - goal
    elif any(daemon not in slot.daemons for slot in state.slots.values()):
        grows, shrinks = max(goal, min(grown, wanted)), wanted - goal
        if left > shrinks and awaits_successor(role, daemon):
            shrinks = min(left, wanted)
    else:
        ready = role.ready(daemon, growing, placed[growing], since=update.goal_ts)
        surge = settings.max_surge.of(wanted) if settings.max_surge else batch_size(role, daemon, wanted)
        unavailable = settings.max_unavailable.of(wanted)
        surge = max(surge, starts_ahead(role, daemon))
        grows, shrinks = pace(wanted, grown, left, goal, ready, surge=surge, unavailable=unavailable)
    # A failed version never grows again, even if more instances are wanted now.
    if state.phase is Phase.REVERTING:
        shrinks = min(shrinks, left)
    both = {shrinking: shrinks, growing: grows}
    return {slot: n if daemon in state.slots[slot].daemons else 0 for slot, n in both.items() if slot in state.slots}


def _holder(role: RoleRound, daemon: str) -> str | None:
    """Return the node of a replicated volume that all its versions mount.

    Ceph fences the others, whatever they report.
    """
    mounts = [set(slot.daemons[daemon].volumes) for slot in role.state.slots.values() if daemon in slot.daemons]
    pins = (role.pins.get(f"{role.sandbox}/{name}") for name in sorted(set.intersection(*mounts) if mounts else ()))
    return next((pin.host for pin in pins if pin is not None and pin.is_movable), None)
