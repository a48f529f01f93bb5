"""Keep the writable layers of a Compose service's instances while those are stopped, restarted or being replaced.

An instance of the serving version that leaves a node without being scaled away or moved leaves a vacancy there. The
node keeps its layer, and the next instance of that version fills the vacancy. So a release that does not start costs no
files. `lithos/instance/kept_layers.py` has the node's side.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

import msgspec

from manor.model.rules.role import RoleRound
from manor.model.schedule_parts import CommandEntry, DaemonEntry
from manor.verwalter.scheduler.roles.placement import Counts, Layers


class LayerEntries(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A role's template variables about the layers on one node, by entry name."""

    kept_layers: dict[str, int] = {}
    stopped_daemons: dict[str, CommandEntry] = {}  # the entries that have layers there, but no instances
    first_indexes: dict[str, int] = {}  # where an entry's instances do not start at 0
    layer_keys: dict[str, str] = {}  # where an entry's layers are not named after its image


def find_layers(role: RoleRound, daemon: str) -> Layers:
    """Return the layers of a daemon's serving version: one for each instance and each vacancy."""
    if not role.keeps_layers(daemon):
        return Layers()
    # Without an update, the placement may still be under the name of a slot that was replaced at once.
    is_changing = role.state.update is not None and not role.hands_layers_over(daemon)
    slots = (role.state.slot,) if is_changing else ("a", "b")
    return Layers(slots, _count_placed(role, daemon, slots) + Counter(role.state.vacancies.get(daemon, {})))


def record_vacancies(role: RoleRound, daemon: str, before: Layers) -> None:
    """Record which of the layers from before the daemon's placement await an instance."""
    vacant = Counter({host: count for host, count in before.counts.items() if host in role.nodes})
    vacant -= _count_placed(role, daemon, before.slots)
    if vacant and not _is_stopped(role, daemon):
        placed = sum(sum(role.placed(daemon, slot).values()) for slot in before.slots)
        usable_first = sorted(vacant.elements(), key=lambda host: (not _is_usable(role, host), host))
        # A `per-node` instance moves nowhere, and returns with its node.
        returns = daemon in role.hosts and not (daemon in role.state.overrides and role.state.overrides[daemon].removes)
        awaiting_node = [host for host in usable_first if returns and not _is_usable(role, host)]
        vacant = Counter(usable_first[: max(0, role.total(daemon) - placed)]) | Counter(awaiting_node)
    vacancies = {**role.state.vacancies, daemon: dict(sorted(vacant.items()))}
    role.state.vacancies = {
        name: hosts for name, hosts in sorted(vacancies.items()) if hosts and name in role.declaration.daemons
    }


def list_layer_entries(
    role: RoleRound, host: str, daemons: Mapping[str, DaemonEntry], layers: Mapping[str, Counts]
) -> LayerEntries:
    """Return what a node keeps, given its entries and the counts of `find_layers` for each daemon that keeps any."""
    kept = {name: entry.instances for name, entry in daemons.items() if entry.daemon in layers}
    stopped, first_indexes = {}, {}
    for daemon, setup in role.state.slots[role.state.slot].daemons.items():
        if host in layers.get(daemon, ()):
            name = role.entry(daemon, role.state.slot)
            kept[name] = layers[daemon][host]
            if name not in daemons:
                stopped[name] = CommandEntry(setup.image, setup.config, setup.variables)
            elif first := role.first_index(daemon, role.state.slot, host):
                first_indexes[name] = first
    keys = {
        role.entry(daemon, slot): setup.layer_key
        for slot, contents in role.state.slots.items()
        for daemon, setup in contents.daemons.items()
        if setup.layer_key and role.entry(daemon, slot) in kept
    }
    return LayerEntries(kept_layers=kept, stopped_daemons=stopped, first_indexes=first_indexes, layer_keys=keys)


def _count_placed(role: RoleRound, daemon: str, slots: tuple[str, ...]) -> Counter[str]:
    return sum((Counter(role.state.place.get(daemon, {}).get(slot, {})) for slot in slots), Counter())


def _is_stopped(role: RoleRound, daemon: str) -> bool:
    """Return whether the daemon has no instances only for the time being."""
    override = role.state.overrides.get(daemon)
    if override is not None and override.count == 0:
        return not override.removes
    return daemon in role.held_back


def _is_usable(role: RoleRound, host: str) -> bool:
    return role.nodes[host].state != "dead" and role.nodes[host].mode != "drain"
