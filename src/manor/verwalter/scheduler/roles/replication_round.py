"""Connect the replication and failover of `manor.model.volumes.policy` to a scheduling round."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping

from manor.model.role_state import ClusterState
from manor.model.rules.nodes import Node
from manor.model.rules.role import RoleRound
from manor.model.rules.volume_groups import setups_of
from manor.model.volumes.pin import VolumePin
from manor.model.volumes.policy.facts import ReplicationFacts
from manor.model.volumes.policy.failover import FailoverPolicy
from manor.model.volumes.policy.replication import ReplicationPolicy
from manor.verwalter.scheduler.roles.volume_facts import SpareCapacity, owners_of, role_facts
from manor.verwalter.scheduler.roles.volumes import jobs_holding_volumes


def replicate_volumes(
    cluster: ClusterState,
    rounds: Collection[RoleRound],
    nodes: Mapping[str, Node],
    now: int,
    wake: Callable[[int], None],
    say: Callable[[str], None],
) -> None:
    """Advance the replication of volumes, and fail them over. Both change the cluster's pins."""
    pins = cluster.volumes
    declared = [f"{role.sandbox}/{name}" for role in rounds for name in role.declaration.volumes]
    if not declared and not any(pin.replication for pin in pins.values()):
        return
    operations = [operation for operation in cluster.volume_operations.values() if not operation.has_ended]
    in_use = volumes_in_use_by_commands(rounds, pins)

    def current_facts() -> ReplicationFacts:
        replicated = [key for key, pin in pins.items() if pin.replication is not None]
        return ReplicationFacts(
            pins=pins,
            roles=[role_facts(role) for role in owners_of([*replicated, *declared], rounds)],
            nodes=nodes,
            in_operation={key for operation in operations for key in operation.volumes},
            in_use=in_use,
            now=now,
            wake=wake,
            say=say,
        )

    ReplicationPolicy(**vars(current_facts())).advance()
    FailoverPolicy(**vars(current_facts()), capacity=SpareCapacity(nodes, rounds)).place()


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
