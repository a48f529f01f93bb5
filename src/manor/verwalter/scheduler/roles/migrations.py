"""Track whether a role's migrations have run on the present content of its volumes.

A restore, load or promotion marks a volume's pin with a `Fill`. A migration that succeeds has seen the fills from
before its start. A job can reach any of the sandbox's data through a service, so it does not matter what it mounts.

Nothing here starts a migration, because the restore may be undoing one. `manor deploy` asks for that.
"""

from __future__ import annotations

import itertools

from manor.model.rules.role import RoleRound
from manor.model.volumes.pin import VolumePin


def migrations_of(role: RoleRound) -> list[str]:
    """Return the commands that an update runs before it starts any new instance."""
    return [step.run for step in itertools.takewhile(lambda step: step.run, role.declaration.steps) if step.run]


def finished_fills(role: RoleRound) -> dict[str, int]:
    """Return the fills that a job sees if it starts now: their generations, by volume."""
    return {name: pin.fill.generation for name, pin in _own_pins(role).items() if pin.fill and not pin.swap}


def unmigrated_volumes(role: RoleRound) -> list[str]:
    """Return the volumes whose content was replaced after one of the migrations last ran."""
    seen = [role.state.migrated.get(command, {}) for command in migrations_of(role)]
    if not seen:
        return []
    fills = {name: pin.fill.generation for name, pin in _own_pins(role).items() if pin.fill}
    return sorted(name for name, generation in fills.items() if any(run.get(name) != generation for run in seen))


def _own_pins(role: RoleRound) -> dict[str, VolumePin]:
    prefix = f"{role.sandbox}/"
    return {key.removeprefix(prefix): pin for key, pin in role.pins.items() if key.startswith(prefix)}
