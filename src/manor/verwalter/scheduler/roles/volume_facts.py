"""Reduce a scheduling round to the facts that `manor.model.volumes.policy` decides on."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property

from manor.model.role_state import Setup
from manor.model.rules.node_usage import NodeUsage, tie_value
from manor.model.rules.nodes import Node, amounts
from manor.model.rules.role import RoleRound
from manor.model.rules.shipped_volumes import binding_volumes
from manor.model.rules.volume_groups import setups_of, unshared_volumes, volume_groups, why_cannot_run
from manor.model.volumes.node_copies import shared_name
from manor.model.volumes.pin import VolumePin
from manor.model.volumes.policy.facts import RoleFacts, Service, WantedReplication
from manor.model.volumes.replication import Stage
from manor.verwalter.scheduler.roles.release_switch import held_services
from manor.verwalter.scheduler.roles.volumes import jobs_holding_volumes


def owners_of(keys: Iterable[str], rounds: Iterable[RoleRound]) -> list[RoleRound]:
    """Return the roles in the sandboxes of some volumes."""
    sandboxes = {key.partition("/")[0] for key in keys}
    return [role for role in rounds if role.sandbox in sandboxes]


def role_facts(role: RoleRound) -> RoleFacts:
    prefix = f"{role.sandbox}/"
    pins = {key.removeprefix(prefix): pin for key, pin in role.pins.items() if key.startswith(prefix)}
    new = [name for name, pin in pins.items() if pin.replication and pin.replication.stage == Stage.INITIALIZING]
    return RoleFacts(
        sandbox=role.sandbox,
        services=[_service(role, name, setup) for name, setup in setups_of(role)],
        groups=[[prefix + name for name in group] for group in volume_groups(role)],
        declared={
            prefix + name: WantedReplication(replicated=options.replicated, size=options.size)
            for name, options in role.declaration.volumes.items()
        },
        is_updating=role.state.update is not None,
        starting={prefix + name for name in new if _is_starting_on(role, name)},
        not_stopped={prefix + name for name, pin in pins.items() if _awaits_stop(role, name, pin)},
    )


def _service(role: RoleRound, name: str, setup: Setup) -> Service:
    return Service(
        name=f"{role.name}/{name}",
        sandbox=role.sandbox,
        image=setup.image,
        cpu=setup.cpu or 0,
        memory=setup.memory or 0,
        volumes=frozenset(f"{role.sandbox}/{volume}" for volume in setup.volumes),
        binding=frozenset(f"{role.sandbox}/{volume}" for volume in binding_volumes(role, setup)),
        why_not_on=lambda host: why_cannot_run(role, name, setup, role.nodes[host]),
    )


def _is_starting_on(role: RoleRound, volume: str) -> bool:
    """Return whether a deployment waits for a daemon that mounts the volume."""
    state = role.state
    if state.update is None and (not state.unproven or role.is_setup_release(state.version)):
        return False
    return any(
        volume in setup.volumes and not role.is_serving(daemon, slot)
        for slot, content in state.slots.items()
        for daemon, setup in content.daemons.items()
    )


def _awaits_stop(role: RoleRound, volume: str, pin: VolumePin) -> bool:
    """Return whether the volume is locked, and a service still runs that the lock has to stop."""
    if pin.lock is None:
        return False
    return _is_in_use(role, volume, pin.host) or any(_runs(role, name) for name in held_services(role, pin.lock.id))


def _runs(role: RoleRound, service: str) -> bool:
    if service in jobs_holding_volumes(role) or role.state.place.get(service):
        return True
    return any(role.lingering(service, slot) for slot in ("a", "b"))


def _is_in_use(role: RoleRound, volume: str, host: str) -> bool:
    name = shared_name(volume)
    is_unshared = name in unshared_volumes(role)
    services = {
        service
        for service, setup in setups_of(role)
        if name in binding_volumes(role, setup) or (is_unshared and name in setup.shipped_volumes)
    }
    if not services.isdisjoint(jobs_holding_volumes(role)):
        return True
    placed = [counts for service in services for counts in role.state.place.get(service, {}).values()]
    is_placed = any(host in counts or not is_unshared for counts in placed)
    return is_placed or any(role.lingering(service, slot, host) for service in services for slot in ("a", "b"))


@dataclass(frozen=True)
class SpareCapacity:
    """What the previous round has left free."""

    nodes: Mapping[str, Node]
    rounds: Collection[RoleRound]

    def fits(self, host: str, services: Sequence[Service]) -> bool:
        need = _needs(services)
        return not need or self._usage.lacks(host, need) is None

    def take(self, host: str, services: Sequence[Service]) -> None:
        self._usage.take(host, _needs(services))

    def tie_value(self, key: str, host: str) -> int:
        return tie_value(key, "", host)

    @cached_property
    def _usage(self) -> NodeUsage:
        usage = NodeUsage(self.nodes)
        for role in self.rounds:
            for slot, content in role.state.slots.items():
                for name, setup in content.daemons.items():
                    for host, count in role.placed(name, slot).items():
                        usage.take(host, amounts(setup.cpu, setup.memory), count)
        return usage


def _needs(services: Sequence[Service]) -> dict[str, float]:
    distinct = {service.name: service for service in services}.values()
    return amounts(sum(service.cpu for service in distinct), sum(service.memory for service in distinct))
