"""`manor backup restore`: show the plan of `backup/restore_plan.py`, and have it carried out."""

from __future__ import annotations

import argparse
import dataclasses
import hashlib
import re
import tarfile
import tempfile
import time
from datetime import datetime, timedelta
from typing import Final

import msgspec
from msgspec.structs import replace

from manor.backup.config import NOT_ENABLED
from manor.backup.history import format_time as format_time
from manor.backup.model import BackupFailed, excluded_volumes
from manor.backup.protocol import Request, Response
from manor.backup.restore_plan import (
    ClusterFacts,
    NoBackup,
    RestorePlan,
    RestoreRequest,
    RestoreStep,
    describe_step,
    plan_restore,
)
from manor.cli.confirmation import confirm
from manor.config.errors import ManorError
from manor.config.units import parse_duration
from manor.transfer.order import Content
from manor.verwalter.models import NodeInfo
from manor.verwalter.projects.volumes import take_inventory
from manor.volume_operations.backup_nodes import BackupNodes
from manor.volume_operations.verify import wait_until_ready
from manor.volumes.operation import Operation, Step
from manor.volumes.pin import read_pins
from manor.volumes.space import Space, require_space, require_space_inside

_END_OF_TIME_MS: Final = 2**62
_REASON: Final = "a restore"


def parse_time(text: str, now: datetime | None = None) -> int:
    """The last millisecond that `--at` includes. A day means its end; times are local unless they have an offset."""
    now = now or datetime.now()
    if text == "now":
        return _END_OF_TIME_MS  # a node's clock may be ahead
    text = str(now.date() - timedelta(days=1)) if text == "yesterday" else text
    try:
        if text.endswith(" ago"):
            return int((now.timestamp() - parse_duration(text.removesuffix(" ago"))) * 1000)
        length = timedelta(days=1) if re.fullmatch("[0-9-]+", text) else timedelta(seconds=1)
        return int((datetime.fromisoformat(text) + length).timestamp() * 1000) - 1
    except (ValueError, OverflowError):
        raise argparse.ArgumentTypeError("write `yesterday`, `3h ago`, `2026-12-24` or `2026-12-24 18:00`") from None


def restore(nodes: BackupNodes, name: str, options: argparse.Namespace) -> None:
    request = RestoreRequest(
        name=name,
        into=options.project_name,
        at=options.at,
        snapshot=options.snapshot,
        from_cluster=options.from_cluster,
        node=options.node,
        scope=getattr(options, "scope", None),
        allow_empty=getattr(options, "allow_empty", False),
    )
    is_dry_run = getattr(options, "dry_run", False)
    digest = hashlib.sha256(msgspec.json.encode([request, options.stored])).hexdigest()[:16]
    operations = nodes.transfer.operations
    if not is_dry_run and (earlier := operations.resume(digest)) is not None:
        _report(nodes, earlier)
        return
    facts = _gather_facts(nodes, name, stored_only=options.stored)
    try:
        plan = plan_restore(request, facts)
    except NoBackup as error:
        remedy = "see `manor backup list`" if facts.id or facts.snapshots or options.stored else NOT_ENABLED
        raise NoBackup(f"{error}; {remedy}") from None
    operations.require_idle(step.volume for step in plan.steps)
    _check_nodes(nodes, plan, facts)
    _show(nodes, plan, facts)
    if is_dry_run:
        return
    if not getattr(options, "yes", True):
        confirm(refusal=None)
    facts = _pin_shipped_directories(nodes, plan, facts)
    steps = [_operation_step(step, facts) for step in plan.steps]
    operation = Operation(reason=_REASON, steps=steps, request=digest)
    if operations.are_available():
        contents = {
            step.volume: Content(snapshot=step.snapshot, may_defer=step.replaces == "new") for step in plan.steps
        }
        operation = operations.run(operation, contents)
    else:
        operation = replace(operation, deferred=_carry_out_from_here(nodes, plan, facts))
    _report(nodes, operation)


def _pin_shipped_directories(nodes: BackupNodes, plan: RestorePlan, facts: ClusterFacts) -> ClusterFacts:
    """One that nothing has written to has no pin, so no lock would stop its service."""
    pins = dict(facts.pins)
    for step in plan.steps:
        if step.volume in facts.inventory.unwritten:
            pins[step.volume] = nodes.transfer.pin_shipped(step.volume, step.node)
    return dataclasses.replace(facts, pins=pins)


def _operation_step(step: RestoreStep, facts: ClusterFacts) -> Step:
    generation = facts.pins[step.volume].generation if step.volume in facts.pins else 0
    return Step(
        volume=step.volume,
        target=step.node,
        generation=generation,
        lost=step.replaces == "lost",
        empty=step.snapshot is None,
    )


def _report(nodes: BackupNodes, operation: Operation) -> None:
    volumes = nodes.inventory().volumes
    users = {user for key in operation.volumes if key in volumes for user in volumes[key].users}
    wait_until_ready(nodes.transfer.agent, sorted(users), nodes.transfer.say)
    for step in operation.steps:
        if step.volume in operation.deferred:
            print(f"{step.volume} is a dump; {step.target} loads it when you deploy, before its service starts")
        else:
            print(f"{step.volume} is {'empty' if step.empty else 'restored'} on {step.target}")


def _gather_facts(nodes: BackupNodes, name: str, *, stored_only: bool) -> ClusterFacts:
    listing = nodes.list_all(name, stored_only=stored_only)
    members = nodes.transfer.agent.get("/v1/nodes", dict[str, NodeInfo])
    schedule = nodes.transfer.schedule()
    pins = read_pins(schedule)
    inventory = take_inventory(schedule, members)
    move_sources = {
        key: pin.move_source for key, pin in pins.items() if pin.move_source in inventory.volumes[key].copies
    }
    return ClusterFacts(
        id=listing.id,
        now=int(time.time() * 1000),
        snapshots=listing.snapshots,
        pins=pins,
        inventory=inventory,
        move_sources=move_sources,
        excluded=excluded_volumes(schedule),
        draining={host for host, member in members.items() if member.mode.mode != "active"},
    )


def _check_nodes(nodes: BackupNodes, plan: RestorePlan, facts: ClusterFacts) -> None:
    """Ask the scheduler whether the services could run where their volumes will be."""
    homes = {key: pin.host for key, pin in facts.pins.items()} | {step.volume: step.node for step in plan.steps}
    for step in plan.steps:
        if step.volume in facts.pins and facts.pins[step.volume].host != step.node:
            together = nodes.transfer.check_move(step.volume, step.node)
            together = [key for key in together if key not in facts.pins or not facts.pins[key].is_movable]
            if left := [key for key in together if homes.get(key, step.node) != step.node]:
                is_lost = facts.condition(left[0]) == "lost"
                remedy = "name the project, with --lost" if is_lost else f"use --node {homes[left[0]]}"
                raise ManorError(f"{step.volume} shares a service with {', '.join(left)}; {remedy}")


def _show(nodes: BackupNodes, plan: RestorePlan, facts: ClusterFacts) -> None:
    """Print the plan. Raises ManorError if it does not fit on a node."""
    spaces: dict[str, list[Space]] = {}
    for step in plan.steps:
        space = None if step.snapshot is None else nodes.measure(step.snapshot, step.volume, step.node)
        print(describe_step(step, facts, space), flush=True)
        if space is not None and step.volume in facts.pins and facts.pins[step.volume].is_movable:
            require_space_inside(step.volume, space)
        elif space is not None:
            spaces.setdefault(step.node, []).append(space)
    for warning in plan.warnings:
        nodes.transfer.say(f"warning: {warning}")
    for node, needs in spaces.items():
        require_space(node, needs)


def _carry_out_from_here(nodes: BackupNodes, plan: RestorePlan, facts: ClusterFacts) -> list[str]:
    """For a cluster with older nodes. Returns the volumes whose dump waits for a deployment."""
    transfer = nodes.transfer
    try:
        deferred = [step.volume for step in plan.steps if _stage(nodes, step).deferred]
    except BackupFailed as error:
        raise ManorError(f"nothing was changed: {error}") from error
    for step in plan.steps:
        if step.volume in deferred:
            transfer.act("pin_volume_for_dump", step.volume, node=step.node)
        elif step.volume not in facts.pins:
            transfer.act("pin_volume", step.volume, node=step.node)
    if hosts := {step.volume: step.node for step in plan.steps if step.volume not in deferred}:
        with transfer.stopped(list(hosts), _REASON):
            for key, host in hosts.items():
                if replaced := transfer.on_node(host, "activate", key):
                    transfer.say(
                        f"the previous content is kept; to go back: manor volumes load {key} {host}:{replaced}"
                    )
                nodes.call(host, Request(operation="mark-restored", volume=key))
        for key, host in hosts.items():
            transfer.act("unlock_volume", key, node=host, filled="yes")
    return deferred


def _stage(nodes: BackupNodes, step: RestoreStep) -> Response:
    if step.snapshot is not None:
        return nodes.stage(step.snapshot, step.volume, step.node, may_defer=step.replaces == "new")
    with tempfile.TemporaryFile() as empty_archive:
        empty_archive.truncate(tarfile.RECORDSIZE)
        nodes.transfer.on_node(step.node, "extract", step.volume, stdin=empty_archive)
    return Response()
