"""Connect the replication and failover of `manor.model.volumes.policy` to a scheduling round."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from functools import cached_property

from manor.model.rules.nodes import Node
from manor.model.rules.role import RoleRound
from manor.model.rules.volume_groups import setups_of
from manor.model.volumes.pin import VolumePin
from manor.model.volumes.policy.facts import ReplicationFacts, working_pools
from manor.model.volumes.policy.failover import FailoverPolicy
from manor.model.volumes.policy.replication import ReplicationPolicy
from manor.model.volumes.replication import PoolHealth
from manor.verwalter.scheduler.roles.volume_facts import SpareCapacity, owners_of, role_facts
from manor.verwalter.scheduler.roles.volumes import jobs_holding_volumes


@dataclass(frozen=True, kw_only=True)
class ReplicationRound:
    """One round of decisions about replicated volumes. Its subclasses change `pins`."""

    pins: dict[str, VolumePin]
    rounds: Collection[RoleRound]
    nodes: Mapping[str, Node]
    in_operation: Collection[str]  # the volumes that are being moved, restored or loaded
    in_use: Collection[str]  # by a job or a one-off container
    now: int
    wake: Callable[[int], None]
    say: Callable[[str], None]

    @cached_property
    def working_pools(self) -> dict[str, PoolHealth]:
        return working_pools(self.nodes)

    def _facts(self) -> ReplicationFacts:
        replicated = [key for key, pin in self.pins.items() if pin.replication is not None]
        declared = [f"{role.sandbox}/{name}" for role in self.rounds for name in role.declaration.volumes]
        return ReplicationFacts(
            pins=self.pins,
            roles=[role_facts(role) for role in owners_of([*replicated, *declared], self.rounds)],
            nodes=self.nodes,
            in_operation=self.in_operation,
            in_use=self.in_use,
            now=self.now,
            wake=self.wake,
            say=self.say,
        )


class ReplicationStages(ReplicationRound):
    def advance(self) -> None:
        ReplicationPolicy(**vars(self._facts())).advance()


class Failover(ReplicationRound):
    def place(self) -> None:
        FailoverPolicy(**vars(self._facts()), capacity=SpareCapacity(self.nodes, self.rounds)).place()


def volumes_in_use_by_commands(rounds: Collection[RoleRound], pins: Mapping[str, VolumePin]) -> set[str]:
    """Return the volumes that a job or a one-off container mounts. The scheduler cannot stop these."""
    found = set()
    for role in rounds:
        jobs = jobs_holding_volumes(role)
        for name, setup in setups_of(role):
            for key in pins.keys() & {f"{role.sandbox}/{volume}" for volume in setup.volumes}:
                node = role.nodes.get(pins[key].host)
                if name in jobs or (node is not None and node.runs_command(role.sandbox, name)):
                    found.add(key)
    return found
