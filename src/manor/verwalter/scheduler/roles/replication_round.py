"""What `replication_stages.py` and `failover.py` know of a scheduling round."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from functools import cached_property

from manor.verwalter.scheduler.roles.nodes import Node
from manor.verwalter.scheduler.roles.role import RoleRound
from manor.verwalter.scheduler.roles.volumes import setups_of
from manor.volumes.pin import VolumePin
from manor.volumes.replication import PoolHealth


@dataclass(frozen=True, kw_only=True)
class ReplicationRound:
    """Its subclasses change `pins`."""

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
        """The observations of the live nodes that can use the pool."""
        pools = {host: node.storage.pool for host, node in self.nodes.items() if node.state == "alive" and node.storage}
        return {host: pool for host, pool in pools.items() if pool is not None and not pool.error}


def volumes_in_use_by_commands(rounds: Collection[RoleRound], pins: Mapping[str, VolumePin]) -> set[str]:
    """Those that a job or a one-off container mounts. The scheduler cannot stop these."""
    found = set()
    for this in rounds:
        jobs = {run.command for run in this.state.runs.values()}
        for name, setup in setups_of(this):
            for key in pins.keys() & {f"{this.sandbox}/{volume}" for volume in setup.volumes}:
                node = this.nodes.get(pins[key].host)
                if name in jobs or (node is not None and node.runs_command(this.sandbox, name)):
                    found.add(key)
    return found
