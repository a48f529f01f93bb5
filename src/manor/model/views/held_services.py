"""Which of the services that a node ran before its boot the cluster still wants there."""

from __future__ import annotations

import re
from collections.abc import Iterator

import msgspec

from manor.model.role_state import RoleState
from manor.model.schedule import ENTRY_SUFFIX
from manor.model.schedule_parts import Schedule
from manor.model.volumes.operation import running_on


def why_unwanted(schedule: Schedule, node: str, instance: str, *, writes_to_host: bool) -> str | None:
    """Return why the cluster no longer wants an instance, or None. Of a custom scheduler's roles, nothing is known.

    Another replica does no harm, so a service counts as moved only if it would write to a host path on both nodes.
    """
    daemon = _daemon_of(instance)
    states = dict(_states_in(schedule, instance.partition("/")[0]))
    if daemon is None or not states:
        return None
    for role, state in states.items():
        if state.removed is None and any(daemon in slot.daemons for slot in state.slots.values()):
            return _why_not_on(schedule, role, state, daemon, node, writes_to_host=writes_to_host)
    return "it was removed"


def volumes_of(schedule: Schedule, instance: str) -> list[str] | None:
    """Return the named volumes that an instance's service mounts; None if the schedule does not have that service."""
    sandbox = instance.partition("/")[0]
    daemon = _daemon_of(instance)
    slots = [slot for _, state in _states_in(schedule, sandbox) for slot in state.slots.values()]
    setups = [slot.daemons[daemon] for slot in slots if daemon is not None and daemon in slot.daemons]
    names = {name for setup in setups for name in (*setup.volumes, *setup.shipped_volumes)}
    return [f"{sandbox}/{name}" for name in sorted(names)] if setups else None


def is_being_replaced(schedule: Schedule, key: str) -> bool:
    """Return whether a move, a restore, a load or a save is working on a volume."""
    try:
        pin = schedule.pins.get(key)
        operation = running_on([key], schedule.operations)
    except msgspec.ValidationError:  # a custom scheduler's state
        return False
    return operation is not None or (pin is not None and (pin.lock is not None or bool(pin.swap)))


def may_start(schedule: Schedule, node: str, instance: str, *, writes_to_host: bool = False) -> bool:
    """Return whether `manor node start-services` would start an instance, as far as the schedule tells."""
    if why_unwanted(schedule, node, instance, writes_to_host=writes_to_host) is not None:
        return False
    keys = volumes_of(schedule, instance) or ()
    pins = schedule.pins if keys else {}
    return all(pins[key].host == node and not is_being_replaced(schedule, key) for key in keys if key in pins)


def has_startable_data(schedule: Schedule, node: str) -> bool:
    """Return whether `manor node start-services` would start some service whose volumes are on a node."""
    instances: list[str] = []
    for role, part in schedule.roles.items():
        state = schedule.state_of(role)
        daemons = () if state is None else {name for slot in state.slots.values() for name in slot.daemons}
        instances += [f"{part.sandbox}/{daemon}-a.0" for daemon in daemons]
    pins = schedule.pins if instances else {}
    own = {key for key, pin in pins.items() if pin.host == node}
    with_data = (instance for instance in instances if own.intersection(volumes_of(schedule, instance) or ()))
    return any(may_start(schedule, node, instance) for instance in with_data)


def _why_not_on(
    schedule: Schedule, role: str, state: RoleState, daemon: str, node: str, *, writes_to_host: bool
) -> str | None:
    override = state.overrides.get(daemon)
    if override is not None and override.count == 0:
        return "it was stopped"
    hosts = {host for counts in state.place.get(daemon, {}).values() for host, count in counts.items() if count}
    is_awaited = bool(schedule.role(role).unplaced.get(daemon)) or state.will_start(daemon)
    if node in hosts or is_awaited or daemon in state.completed or daemon in schedule.role(role).per_node:
        return None
    if not hosts:
        return "it was stopped"
    return f"it has moved to {', '.join(sorted(hosts))}" if writes_to_host else None


def _daemon_of(instance: str) -> str | None:
    match = re.fullmatch(rf"[^/]+/(.+){ENTRY_SUFFIX}\.[0-9]+", instance)
    return None if match is None else match[1]


def _states_in(schedule: Schedule, sandbox: str) -> Iterator[tuple[str, RoleState]]:
    for role, part in schedule.roles.items():
        if part.sandbox == sandbox and (state := schedule.state_of(role)):
            yield role, state
