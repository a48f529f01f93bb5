"""Remember the daemons whose instances have exited with 0, and do not start those again.

Only a node knows that its instance has completed, and it forgets that when the instance leaves its schedule. A
replacement would do the work again, such as seeding a database.

A daemon with a cluster-wide count has completed when all its instances have. A `per-node` one completes node by node,
so a new node still runs it. A change, a restart or another count runs the daemon again.

A worker that has failed for good stays where it is, so that it is reported. If it has to leave, it is recorded too.
"""

from __future__ import annotations

from collections.abc import Mapping

from manor.model.responses import Phase
from manor.model.role_state import Completion
from manor.model.rules.nodes import COMPLETED, Node
from manor.model.rules.role import RoleRound
from manor.model.rules.workers import is_worker
from manor.verwalter.scheduler.roles.first_runs import final_error_boot
from manor.verwalter.scheduler.roles.volumes import locate_daemon


def without_completed(role: RoleRound, daemon: str, wanted: int) -> int:
    """Return how many of the wanted instances to place: once all have completed, only those that can stay."""
    _forget_other_count(role, daemon, wanted, is_per_node=False)
    slot = _wanted_slot(role, daemon)
    placed = _placed(role, daemon, slot)
    if wanted and sum(placed.values()) == wanted and all(has_completed_on(role, daemon, slot, host) for host in placed):
        _record(role, daemon, Completion(entry=role.entry(daemon, slot), count=wanted))
    elif wanted and sum(placed.values()) == wanted and _leaves_after_failure(role, daemon, slot):
        _record(role, daemon, Completion(entry=role.entry(daemon, slot), count=wanted, has_failed=True))
    return _count_staying(role, daemon, slot) if is_completed(role, daemon) else wanted


def without_completed_nodes(role: RoleRound, daemon: str, hosts: list[str], count: int) -> list[str]:
    """Return the hosts of a `per-node` daemon, except those that have completed it and no longer have it."""
    _forget_other_count(role, daemon, count, is_per_node=True)
    slot = _wanted_slot(role, daemon)
    placed = _placed(role, daemon, slot)
    done = [host for host in placed if placed[host] == count and has_completed_on(role, daemon, slot, host)]
    known = role.state.completed.get(daemon)
    is_known = is_completed(role, daemon)
    # In an update, the old version's record is needed until the last node has the new one.
    if done and (known is None or is_known or set(done) >= set(hosts)):
        nodes = {_identity(role.nodes[host]) for host in done}
        nodes.update(known.nodes if known is not None and is_known else ())
        _record(role, daemon, Completion(entry=role.entry(daemon, slot), count=count, nodes=sorted(nodes)))
    return [host for host in hosts if not has_left_node(role, daemon, slot, host)]


def is_completed(role: RoleRound, daemon: str) -> bool:
    """Return whether the version that should run is recorded as completed."""
    return _wanted_slot(role, daemon) in completed_slots(role, daemon)


def completed_slots(role: RoleRound, daemon: str) -> frozenset[str]:
    """Return the slots whose version of the daemon is recorded as completed. An update has two if it is unchanged."""
    completion = role.state.completed.get(daemon)
    if completion is None:
        return frozenset()
    slots = (name for name, slot in role.state.slots.items() if daemon in slot.daemons)
    return frozenset(slot for slot in slots if role.entry(daemon, slot) == completion.entry)


def has_left_node(role: RoleRound, daemon: str, slot: str, host: str) -> bool:
    """Return whether a `per-node` daemon has completed on a node that no longer has it."""
    if slot not in completed_slots(role, daemon) or host in _placed(role, daemon, slot):
        return False
    return _identity(role.nodes[host]) in role.state.completed[daemon].nodes


def _leaves_after_failure(role: RoleRound, daemon: str, slot: str) -> bool:
    placed = _placed(role, daemon, slot)
    has_ended = all(has_completed_on(role, daemon, slot, host, or_failed=True) for host in placed)
    is_command = is_worker(role, daemon) or any(final_error_boot(role, daemon, slot, host) for host in placed)
    if not has_ended or role.state.update is not None or not is_command:
        return False
    return _count_staying(role, daemon, slot) < sum(placed.values())


def has_completed_on(role: RoleRound, daemon: str, slot: str, host: str, *, or_failed: bool = False) -> bool:
    """Return whether a node reports all instances that are placed on it as completed."""
    states = (COMPLETED, "failed") if or_failed else (COMPLETED,)
    setup = role.state.slots[slot].daemons.get(daemon)
    node = role.nodes.get(host)
    if setup is None or node is None:
        return False
    for name in role.instance_names(daemon, slot, host, _placed(role, daemon, slot)[host]):
        instance = (node.instances or {}).get(f"{role.sandbox}/{name}")
        if instance is None or instance.state not in states or instance.image not in ("", setup.image):
            return False
    return True


def _wanted_slot(role: RoleRound, daemon: str) -> str:
    state = role.state
    return state.slot if state.update is None or role.is_unchanged(daemon) else state.update.growing


def _placed(role: RoleRound, daemon: str, slot: str) -> Mapping[str, int]:
    return role.state.place.get(daemon, {}).get(slot, {})


def _identity(node: Node) -> str:
    """A reinstalled machine with the same name has not done the work."""
    return node.id or node.host


def _record(role: RoleRound, daemon: str, completion: Completion) -> None:
    update, known = role.state.update, role.state.completed.get(daemon)
    if (
        update is not None
        and known is not None
        and known.entry == role.entry(daemon, update.source) != completion.entry
    ):
        update.completed_before = {**update.completed_before, daemon: known}
    role.state.completed = dict(sorted({**role.state.completed, daemon: completion}.items()))


def _forget_other_count(role: RoleRound, daemon: str, count: int, *, is_per_node: bool) -> None:
    """Drop the record unless it is about one of the daemon's present versions, with this count.

    An update that is undone first gets back the record that it had replaced.
    """
    update = role.state.update
    if update is not None and update.phase is Phase.REVERTING and daemon in update.completed_before:
        _record(role, daemon, update.completed_before[daemon])
    completion = role.state.completed.get(daemon)
    if completion is None:
        return
    if not completed_slots(role, daemon) or completion.count != count or bool(completion.nodes) != is_per_node:
        role.state.completed = {name: other for name, other in role.state.completed.items() if name != daemon}


def _count_staying(role: RoleRound, daemon: str, slot: str) -> int:
    location = locate_daemon(role, daemon, slot)
    staying = 0
    for host, count in _placed(role, daemon, slot).items():
        node = role.nodes.get(host)
        is_usable = node is not None and node.state != "dead" and node.mode != "drain"
        if is_usable and (location is None or location.host == host):
            staying += count
    return staying
