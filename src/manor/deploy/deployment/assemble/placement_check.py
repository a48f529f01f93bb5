"""Detect a daemon that could not be placed on some nodes even if they were idle. Pure."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from typing import NamedTuple

from manor.model.declaration import Daemon, holds
from manor.model.responses import NodeOffer
from manor.model.rules.nodes import amounts


class Obstacle(NamedTuple):
    option: str  # of the daemon
    text: str


def find_obstacle(
    daemon: Daemon, count: int, nodes: Mapping[str, NodeOffer], volume_hosts: Collection[str] = ()
) -> Obstacle | None:
    """Return why `count` instances of a daemon can never be placed, or None.

    `volume_hosts` have its volumes. A node that has not reported may fit anything.
    """
    candidates = {host: node for host, node in nodes.items() if not volume_hosts or host in volume_hosts}
    if not count or not candidates or not all(node.reported for node in candidates.values()):
        return None
    where = f" with its volume ({', '.join(candidates)})" if volume_hosts else ""
    rules = daemon.placement.require
    matching = [node for host, node in candidates.items() if all(holds(rule, host, node.labels) for rule in rules)]
    if not matching:
        remedy = "label or add a node"
        if volume_hosts:  # a deployed constraint would refuse the move
            remedy = "deploy without constraints, run `manor volumes move`, and add them again"
        return Obstacle("placement", f"no node{where} has `{'` and `'.join(rules)}`; change that, or {remedy}")
    per_node = daemon.placement.max_per_node
    if per_node is not None and per_node * len(matching) < count:
        text = f"only {per_node * len(matching)} of {count} instances fit, at {per_node} on each eligible node{where}"
        return Obstacle("placement", f"{text}; run fewer, or add a node")
    needs = amounts(daemon.resources.cpu, daemon.resources.memory) if daemon.resources else {}
    for resource, need in needs.items():
        capacities = [max(0.0, node.capacity.get(resource, math.inf)) for node in matching]
        fitting = sum(int(round(min(count, capacity / need), 6)) for capacity in capacities)
        if fitting < count:
            text = f"{fitting} of {count} instances fit, as each reserves {_format(resource, need)}"
            largest = f"the largest eligible node{where} has {_format(resource, max(capacities))}"
            return Obstacle("resources", f"{text} and {largest}; reserve less, or add a node")
    return None


def _format(resource: str, amount: float) -> str:
    return f"{amount / 2**20:.0f} MiB of memory" if resource == "memory" else f"{amount:g} CPUs"
