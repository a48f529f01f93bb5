"""Undo a restore or a rollback with data: put back what the nodes have kept of all its volumes, in one swap."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from manor.config.errors import ManorError, NotFound
from manor.data.backup.choice.facts import is_selected
from manor.data.backup.history import format_time
from manor.data.transfer.order import Content
from manor.data.volume_operations.access import VolumeAccess
from manor.data.volume_operations.lookup import fetch_inventory, live_node
from manor.data.volume_operations.release_times import fetch_periods
from manor.data.volume_operations.target_release import TargetRelease
from manor.data.volume_operations.verify import verify_operation
from manor.model.quiet_copy import describe_quiet
from manor.model.schedule_parts import Schedule
from manor.model.views.events import Period, sole_release
from manor.model.views.migrations import migration_hazards, migration_warnings
from manor.model.volumes.operation import Operation, Step
from manor.model.volumes.pin import KeptContent, VolumePin


@dataclass(frozen=True, slots=True, kw_only=True)
class UndoPlan:
    operation: Operation
    kept: Mapping[str, KeptContent]
    release: TargetRelease | None = None
    warnings: Sequence[str] = ()
    hazards: Sequence[str] = ()

    def describe(self) -> list[str]:
        lines = []
        for step in self.operation.steps:
            since = format_time(self.kept[step.volume].generation)
            lines += [
                f"{step.volume} on {step.target}",
                f"  from:     the content that was replaced at {since}",
                f"  replaces: the live copy on {step.target}; all writes since then are given up",
            ]
        if (switch := self.operation.switch) is not None and switch.version != switch.replaces:
            lines.append(f"{switch.role}: {switch.version} replaces {switch.replaces} in the same pause")
        if self.operation.ends_copy:
            lines.append(f"{self.operation.project} is then no longer a quiet copy, and runs its workers again")
        return lines


def find_kept(pins: Mapping[str, VolumePin], project: str, id: str) -> dict[str, KeptContent]:
    """Return what an operation has replaced, by volume. Raises ManorError unless that is known of all its volumes."""
    own = {key: pin for key, pin in sorted(pins.items()) if is_selected(key, project)}
    found = {key: kept for key, pin in own.items() for kept in pin.kept if kept.operation == id}
    if not found:
        times = {kept.operation: kept.generation for pin in own.values() for kept in pin.kept}
        known = ", ".join(f"{other} of {format_time(times[other])}" for other in sorted(times, key=times.__getitem__))
        remedy = f"it has {known}" if known else "use --at"
        raise NotFound(f"`{project}` has no restore `{id}` to undo; {remedy}")
    if missing := sorted({key for kept in found.values() for key in kept.volumes} - found.keys()):
        raise ManorError(
            f"the earlier content of {missing[0]} is not kept, so the other volumes would not match it; use --at"
        )
    return found


def resume_undo(access: VolumeAccess, id: str) -> Operation | None:
    """Follow and verify the same request of an interrupted command, if that is still running. Raises ManorError."""
    operation = access.operations.resume(_request(id))
    if operation is not None:
        verify_operation(access, operation, accepts_doubt=True)
    return operation


def find_done_undo(pins: Mapping[str, VolumePin], project: str, id: str) -> KeptContent | None:
    """Return what the same undo has replaced, if no volume has got other content since. A second would lose writes."""
    kept = find_kept(pins, project, id)
    latest = [pins[key].kept[-1] for key in kept]
    is_current = all(pins[key].origin == content.generation for key, content in zip(kept, latest, strict=True))
    return latest[0] if is_current and all(content.request == _request(id) for content in latest) else None


def describe_repetition(pins: Mapping[str, VolumePin], id: str) -> list[str]:
    """Return a hazard if the same undo was done before, so that it may only have been recalled by mistake."""
    times = [kept.generation for pin in pins.values() for kept in pin.kept if kept.request == _request(id)]
    if not times:
        return []
    return [f"this undo was done at {format_time(max(times))} already, and would give up the writes since then"]


def _request(id: str) -> str:
    return f"undo {id}"


def plan_undo(access: VolumeAccess, project: str, id: str) -> UndoPlan:
    """Return the plan, and change nothing. Raises ManorError."""
    inventory = fetch_inventory(access)
    schedule = access.schedule()
    pins = schedule.all_pins
    kept = find_kept(pins, project, id)
    access.operations.require_idle(kept)
    steps = [
        Step(volume=key, target=live_node(inventory, inventory.volumes[key]), generation=pins[key].generation)
        for key in kept
    ]
    access.operations.require_participants(steps)
    first = next(iter(kept.values()))
    releases = {key: content.migrated_for for key, content in kept.items()}
    operation = Operation(reason="the undoing of a restore", steps=steps, request=_request(id), releases=releases)
    operation, warnings = with_earlier_quietness(operation, first, schedule)
    hazards = describe_repetition(pins, id)
    if not first.release:
        warnings += migration_warnings(schedule, releases)
        hazards += migration_hazards(schedule, releases)
        return UndoPlan(operation=operation, kept=kept, warnings=warnings, hazards=hazards)
    release = TargetRelease.fetch(access.connection, first.role, first.release)
    hazards += describe_later_release(first, release.switch.replaces, fetch_periods(access.agent, first.role))
    operation = release.attach_to(operation, "a return")
    return UndoPlan(operation=operation, kept=kept, release=release, warnings=warnings, hazards=hazards)


def with_earlier_quietness(operation: Operation, kept: KeptContent, schedule: Schedule) -> tuple[Operation, list[str]]:
    """Return an undo that also makes the project quiet or not, as it was with that content, and the warnings."""
    project = operation.project
    source = schedule.quiet_source(project)
    if source is None:
        warnings = [describe_quiet(project, kept.copy_of, verb="becomes")] if kept.copy_of else []
        return replace(operation, copy_of=kept.copy_of), warnings
    copy = schedule.cluster.quiet_copies.get(project)
    others = (pin for key, pin in schedule.all_pins.items() if is_selected(key, project) and key not in kept.volumes)
    was_ordinary = copy is not None and copy.generation >= kept.generation and not kept.copy_of
    # Another volume that was filled since then may have copied data.
    if was_ordinary and all(pin.origin < kept.generation for pin in others):
        return replace(operation, ends_copy=True), []
    return operation, [describe_quiet(project, source, verb="stays")]


def describe_later_release(kept: KeptContent, running: str, periods: Mapping[str, Sequence[Period]]) -> list[str]:
    """Return a hazard unless the running release is the one from just before or after the rollback."""
    given = sole_release(periods, kept.generation)
    if running in (kept.release, given and given[0]):
        return []
    return [f"{running} has come into force since that rollback, and {kept.release} would replace it too"]


def run_undo(access: VolumeAccess, plan: UndoPlan) -> Operation:
    """Replace the volumes, and wait for their services. Raises ManorError."""
    contents = {key: Content(kept=kept.directory) for key, kept in plan.kept.items()}
    operation = access.operations.run(plan.operation, contents, None if plan.release is None else plan.release.daemons)
    # This content has served before, so a layout that differs from the present one is no mistake.
    verify_operation(access, operation, accepts_doubt=True)
    return operation
