"""Remember the daemons whose instances have all exited with 0, and start those on no other node.

Only a node knows that its instance has completed. A replacement would do the work again, such as seeding a database.
"""

from __future__ import annotations

from manor.verwalter.scheduler.roles.nodes import COMPLETED
from manor.verwalter.scheduler.roles.role import RoleRound
from manor.verwalter.scheduler.roles.state import Completion
from manor.verwalter.scheduler.roles.volumes import locate


def without_completed(role: RoleRound, daemon: str, wanted: int) -> int:
    """Return how many of the wanted instances to place: once all have completed, only those that can stay.

    A change, a restart or another count runs them again.
    """
    state = role.state
    slot = state.slot if state.update is None else state.update.growing
    completion = Completion(entry=role.entry(daemon, slot), count=wanted)
    is_current = state.update is None or role.is_unchanged(daemon)
    if is_current and (state.completed.get(daemon) == completion or _have_completed(role, daemon, wanted)):
        state.completed = dict(sorted({**state.completed, daemon: completion}.items()))
        return _count_staying(role, daemon)
    if daemon in state.completed:
        state.completed = {name: other for name, other in state.completed.items() if name != daemon}
    return wanted


def _have_completed(role: RoleRound, daemon: str, wanted: int) -> bool:
    slot = role.state.slot
    setup = role.state.slots[slot].daemons.get(daemon)
    placed = role.state.place.get(daemon, {}).get(slot, {})
    if setup is None or not wanted or sum(placed.values()) != wanted:
        return False
    for host, count in placed.items():
        node = role.nodes.get(host)
        reported = (node.instances if node is not None else None) or {}
        for name in role.instance_names(daemon, slot, host, count):
            instance = reported.get(f"{role.sandbox}/{name}")
            if instance is None or instance["state"] != COMPLETED or instance["image"] not in ("", setup.image):
                return False
    return True


def _count_staying(role: RoleRound, daemon: str) -> int:
    slot = role.state.slot
    location = locate(role, role.state.slots[slot].daemons.get(daemon), is_daemon=True)
    staying = 0
    for host, count in role.state.place.get(daemon, {}).get(slot, {}).items():
        node = role.nodes.get(host)
        is_usable = node is not None and node.state != "dead" and node.mode != "drain"
        if is_usable and (location is None or location.host == host):
            staying += count
    return staying
