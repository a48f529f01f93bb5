"""Which of the services that a node ran before its boot the cluster still wants there."""

from __future__ import annotations

import re
from collections.abc import Iterator

import msgspec

from manor.model.role_state import RoleState
from manor.model.schedule import ENTRY_SUFFIX, found_at
from manor.model.schedule_parts import ScheduleData, role_part, role_parts
from manor.model.views.services import role_state
from manor.volumes.operation import read_operations, running_on
from manor.volumes.pin import read_pins


def why_unwanted(schedule: ScheduleData, node: str, instance: str, *, writes_to_host: bool) -> str | None:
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


def volumes_of(schedule: ScheduleData, instance: str) -> list[str] | None:
    """Return the named volumes that an instance's service mounts; None if the schedule does not have that service."""
    sandbox = instance.partition("/")[0]
    daemon = _daemon_of(instance)
    slots = [slot for _, state in _states_in(schedule, sandbox) for slot in state.slots.values()]
    setups = [slot.daemons[daemon] for slot in slots if daemon is not None and daemon in slot.daemons]
    names = {name for setup in setups for name in (*setup.volumes, *setup.shipped_volumes)}
    return [f"{sandbox}/{name}" for name in sorted(names)] if setups else None


def is_being_replaced(schedule: ScheduleData, key: str) -> bool:
    """Return whether a move, a restore, a load or a save is working on a volume."""
    try:
        pin = read_pins(schedule).get(key)
        operation = running_on([key], read_operations(schedule))
    except msgspec.ValidationError:  # a custom scheduler's state
        return False
    return operation is not None or (pin is not None and (pin.lock is not None or bool(pin.swap)))


def may_start(schedule: ScheduleData, node: str, instance: str, *, writes_to_host: bool = False) -> bool:
    """Return whether `manor node start-services` would start an instance, as far as the schedule tells."""
    if why_unwanted(schedule, node, instance, writes_to_host=writes_to_host) is not None:
        return False
    keys = volumes_of(schedule, instance) or ()
    pins = read_pins(schedule) if keys else {}
    return all(pins[key].host == node and not is_being_replaced(schedule, key) for key in keys if key in pins)


def has_startable_data(schedule: ScheduleData, node: str) -> bool:
    """Return whether `manor node start-services` would start some service whose volumes are on a node."""
    instances: list[str] = []
    for role, part in role_parts(schedule).items():
        state = role_state(schedule, role)
        daemons = () if state is None else {name for slot in state.slots.values() for name in slot.daemons}
        instances += [f"{part.sandbox}/{daemon}-a.0" for daemon in daemons]
    pins = read_pins(schedule) if instances else {}
    own = {key for key, pin in pins.items() if pin.host == node}
    with_data = (instance for instance in instances if own.intersection(volumes_of(schedule, instance) or ()))
    return any(may_start(schedule, node, instance) for instance in with_data)


def _why_not_on(
    schedule: ScheduleData, role: str, state: RoleState, daemon: str, node: str, *, writes_to_host: bool
) -> str | None:
    override = state.overrides.get(daemon)
    if override is not None and override.count == 0:
        return "it was stopped"
    hosts = {host for counts in state.place.get(daemon, {}).values() for host, count in counts.items() if count}
    is_awaited = bool(found_at(schedule, "roles", role, "unplaced", daemon)) or state.will_start(daemon)
    if node in hosts or is_awaited or daemon in state.completed or daemon in role_part(schedule, role).per_node:
        return None
    if not hosts:
        return "it was stopped"
    return f"it has moved to {', '.join(sorted(hosts))}" if writes_to_host else None


def _daemon_of(instance: str) -> str | None:
    match = re.fullmatch(rf"[^/]+/(.+){ENTRY_SUFFIX}\.[0-9]+", instance)
    return None if match is None else match[1]


def _states_in(schedule: ScheduleData, sandbox: str) -> Iterator[tuple[str, RoleState]]:
    for role in schedule.get("roles") or ():
        if found_at(schedule, "roles", role, "sandbox") == sandbox and (state := role_state(schedule, role)):
            yield role, state
