"""The leader's part in keeping a changed database from starting empty; lithos observes that, in `store_guard.py`.

The leader remembers each database's stores, tells the successor's node what that cannot know, and passes on the user's
permission. An update whose instance reports `starts_empty` is rolled back.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from manor.model.responses import Phase
from manor.model.role_state import EmptyPermission
from manor.model.rules.role import RoleRound
from manor.model.rules.starts import instance_reports
from manor.model.volumes.stores import Store, Succession
from manor.verwalter.scheduler.roles.volume_hazards import existing_volumes


def note_stores(role: RoleRound) -> None:
    """Record what each database with a single instance uses. That is remembered while it is stopped or removed."""
    state = role.state
    stores = {daemon: by_node for daemon, by_node in state.stores.items() if daemon in state.databases}
    for daemon in sorted(state.stores.keys() - state.databases.keys()):
        if not _is_ready(role, daemon) and (kept := _last_stores(role, [daemon])):
            stores[daemon] = {host: list(on_host) for host, on_host in kept.items()}
    for daemon in state.databases:
        for slot in (name for name, slot in state.slots.items() if daemon in slot.daemons):
            if sum(role.placed(daemon, slot).values()) > 1:
                stores.pop(daemon, None)
                break
            for host, instance in instance_reports(role, daemon, slot):
                if instance.stores:
                    stores[daemon] = {host: list(instance.stores)}
    state.stores = stores
    state.without_data = [daemon for daemon in sorted(state.slots[state.slot].daemons) if _lacks_data(role, daemon)]


def _is_ready(role: RoleRound, daemon: str) -> bool:
    slot = role.state.slot
    if daemon not in role.state.slots[slot].daemons:
        return False
    return any(instance.state == "ready" for _, instance in instance_reports(role, daemon, slot))


def _lacks_data(role: RoleRound, daemon: str) -> bool:
    """Return whether a daemon was refused, and has not been ready since. No rollback follows `down` or `stop`."""
    if any(instance.starts_empty for _, instance in instance_reports(role, daemon, role.state.slot)):
        return True
    return daemon in role.state.without_data and not _is_ready(role, daemon)


def home_node(role: RoleRound, daemon: str) -> str | None:
    """Return the node in whose own directory a database has its data. No pin records that, as one does for a volume."""
    by_node = role.state.stores.get(daemon, {})
    return next((host for host, stores in by_node.items() if not all(store.is_on_volume for store in stores)), None)


def allow_empty(role: RoleRound, daemons: Sequence[str]) -> None:
    """Let these daemons of the version that is being started begin with an empty database, once."""
    role.state.empty_permission = EmptyPermission(version=starting_version(role), daemons=sorted(daemons))


def starting_version(role: RoleRound) -> str:
    return role.state.slots[_starting_slot(role)].version


def _starting_slot(role: RoleRound) -> str:
    return role.state.slot if role.state.update is None else role.state.update.growing


def expire_permission(role: RoleRound) -> None:
    """End the permission of each daemon that has started, and that of all once another version is started."""
    permission = role.state.empty_permission
    if permission is None:
        return
    slot = _starting_slot(role)
    waiting = []
    if permission.version == starting_version(role):
        waiting = [daemon for daemon in permission.daemons if _has_yet_to_start(role, daemon, slot)]
    role.state.empty_permission = msgspec.structs.replace(permission, daemons=waiting) if waiting else None


def _has_yet_to_start(role: RoleRound, daemon: str, slot: str) -> bool:
    if daemon not in role.state.slots[slot].daemons:
        return False
    placed = role.placed(daemon, slot)
    return not placed or role.ready(daemon, slot, placed, any_age=True) < sum(placed.values())


def successions(role: RoleRound) -> dict[str, Succession]:
    """Return what the nodes need to know about the daemons that are about to start, by daemon."""
    state = role.state
    found = {}
    for daemon in sorted(state.stores.keys() & role.declaration.daemons.keys()):
        if role.total(daemon) == 1 and _may_have_left_data(role, daemon) and (stores := _last_stores(role, [daemon])):
            found[daemon] = Succession(stores=stores)
    update = state.update
    if update is not None and update.phase is not Phase.REVERTING and state.databases:
        before = state.slots[update.source].daemons
        removed = tuple(sorted(state.databases.keys() & before.keys() - state.slots[update.target].daemons.keys()))
        for daemon in role.changed_daemons(update.target):
            predecessors = () if daemon in before else removed
            stores = _last_stores(role, (daemon, *predecessors)) if role.total(daemon) == 1 else {}
            if predecessors or stores:
                found[daemon] = Succession(predecessors=predecessors, stores=stores)
    permission = state.empty_permission
    if permission is not None and permission.version == starting_version(role):
        found |= dict.fromkeys(permission.daemons, Succession(may_start_empty=True))
    return found


def _may_have_left_data(role: RoleRound, daemon: str) -> bool:
    """Return whether a database is placed on another node than it last ran on, and no move has taken its data along."""
    hosts = {host for counts in role.state.place.get(daemon, {}).values() for host in counts}
    if hosts <= role.state.stores[daemon].keys():
        return False
    has_returned = daemon not in role.state.databases
    return has_returned or home_node(role, daemon) is not None


def _last_stores(role: RoleRound, daemons: Sequence[str]) -> dict[str, tuple[Store, ...]]:
    """Return the daemons' stores by node, except for those in deleted volumes."""
    existing = existing_volumes(role)
    found: dict[str, tuple[Store, ...]] = {}
    for daemon in daemons:
        for host, stores in role.state.stores.get(daemon, {}).items():
            kept = tuple(store for store in stores if not store.is_on_volume or store.volume in existing)
            if kept:
                found[host] = found.get(host, ()) + kept
    return found
