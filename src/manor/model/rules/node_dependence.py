"""Predict which nodes a project's local volumes will be on, and how to bring them together."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

import msgspec

from manor.model.reports import InputReport
from manor.model.responses import NodeInfo
from manor.model.rules.new_volumes import is_worth_awaiting, pin_volumes
from manor.model.rules.node_usage import NodeUsage
from manor.model.rules.nodes import Node
from manor.model.rules.residents import Occupancy, followers
from manor.model.rules.role import RoleRound
from manor.model.rules.volume_groups import setups_of, why_cannot_run
from manor.model.volumes.mounts import NETWORK_ANCHOR_SUFFIX


class Move(NamedTuple):
    volume: str  # SANDBOX/NAME; the others of its group go with it
    target: str


def with_new_volumes(role: RoleRound, nodes: Mapping[str, NodeInfo]) -> RoleRound:
    """Return a forecast role with a node for each new volume.

    It knows neither the disks nor the other projects, so it predicts which volumes share a node, but not which node.
    """
    present = {host: _idle_node(host, node) for host, node in sorted(nodes.items())}
    awaited = {
        host: msgspec.structs.replace(node, state="alive", mode="active")
        for host, node in present.items()
        if is_worth_awaiting(node)
    }
    placed = dataclasses.replace(role, nodes=present | awaited, pins=dict(role.pins), unpinned={}, changes=[])
    pin_volumes(placed, placed.pins, NodeUsage(placed.nodes), majority=True)
    return dataclasses.replace(placed, nodes=present)


def host_of(role: RoleRound, group: Sequence[str]) -> str | None:
    pins = (role.pins.get(f"{role.sandbox}/{volume}") for volume in group)
    return next((pin.host for pin in pins if pin is not None), None)


def gathering_moves(role: RoleRound, groups: Collection[Sequence[str]], targets: Sequence[str]) -> list[Move]:
    """Return the moves that bring groups of volumes to the first target that suits all, or none if none does now."""
    hosts = {host_of(role, group) for group in groups}
    alive = {host for host, node in role.nodes.items() if node.state == "alive"}
    if len(hosts) < 2 or not hosts <= alive:
        return []
    volumes = {volume for group in groups for volume in group}
    target = next((host for host in targets if host in hosts and _can_take(role, role.nodes[host], volumes)), None)
    if target is None:
        return []
    leaving = (group for group in groups if host_of(role, group) != target)
    names = (min(group, key=lambda volume: volume.endswith(NETWORK_ANCHOR_SUFFIX)) for group in leaving)
    return [Move(f"{role.sandbox}/{name}", target) for name in names]


def _can_take(role: RoleRound, node: Node, volumes: set[str]) -> bool:
    services = ((name, setup) for name, setup in setups_of(role) if volumes & {*setup.volumes, *setup.shipped_volumes})
    if node.mode != "active" or any(why_cannot_run(role, name, setup, node) for name, setup in services):
        return False
    return Occupancy([role], role.nodes).admits(node.host, followers(role, volumes, node.host))


def _idle_node(host: str, node: NodeInfo) -> Node:
    """Return a node that runs nothing, and needs no image."""
    report = node.report or InputReport()
    return Node(
        host=host,
        state=node.state,
        mode=node.mode.mode,
        leaves_at_once=False,
        reported=True,
        labels=report.labels,
        capacity=report.capacity,
        reserved_ports=(),
        sandboxes={},
        instances=None,
        jobs={},
        roles={},
        architecture=report.architecture,
    )
