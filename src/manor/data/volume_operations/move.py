"""Move a volume to another node, with the volumes that share a service with it."""

from __future__ import annotations

from dataclasses import dataclass

from manor.config.errors import ManorError
from manor.data.volume_operations.access import VolumeAccess
from manor.data.volume_operations.backup_nodes import BackupNodes
from manor.data.volume_operations.lookup import fetch_inventory
from manor.data.volume_operations.submission import OperationFailed
from manor.data.volume_operations.verify import warn_unless_ready, working_services
from manor.deploy.client import changes
from manor.deploy.deployment.execute.replicated_volumes import wait_for_volumes
from manor.deploy.deployment.execute.verifier import verify_services
from manor.model.cluster_actions import MoveReplicatedVolume
from manor.model.volumes.operation import Operation, Step
from manor.model.volumes.pin import State, VolumePin
from manor.model.volumes.space import Space, require_space
from manor.model.volumes.status import Observation, VolumeStatus


@dataclass(frozen=True, slots=True, kw_only=True)
class MoveRequest:
    volume: str
    target: str

    @property
    def digest(self) -> str:
        """Return the text by which a repeated command finds its operation."""
        return f"move {self.volume} {self.target}"


@dataclass(frozen=True, slots=True, kw_only=True)
class MovePlan:
    request: MoveRequest
    copies: list[Step]
    replicated: list[str]  # these need no copy
    hidden: dict[str, str]  # volume -> the node on which an interrupted command has hidden it


def move_volume(access: VolumeAccess, request: MoveRequest) -> list[str]:
    """Move a volume, and wait until its services work again. Return it and those that went with it.

    Raises ManorError.
    """
    volumes = fetch_inventory(access).volumes
    working = set(working_services(access, *volumes.values()))
    try:
        moved = move_data(access, request)
    except OperationFailed:
        users = volumes[request.volume].users if request.volume in volumes else ()
        warn_unless_ready(access, sorted(working.intersection(users)))
        raise
    services = {service for key in moved if key in volumes for service in volumes[key].users}
    verify_services(access.agent, sorted(services & working), access.say)
    for service in sorted(services - working):
        access.warn(f"{service} was not ready before the move, and is unchecked", "see `manor ps`")
    return moved


def move_data(access: VolumeAccess, request: MoveRequest) -> list[str]:
    """Carry out a move, or complete an interrupted one, without waiting for services. Return the moved volumes."""
    resumed = access.operations.resume(request.digest)
    if resumed is not None:
        return sorted({request.volume, *resumed.volumes})
    plan = _plan(access, request)
    for step in plan.copies:
        changes.pending(step.volume, f"{step.volume} was not moved")
        access.say(f"{step.volume} moves from {step.source} to {step.target}")
    _run(access, plan)
    moved = sorted({request.volume, *plan.replicated, *(step.volume for step in plan.copies)})
    for key in moved:
        changes.made(key, f"{key} is on {request.target}")
    return moved


def _plan(access: VolumeAccess, request: MoveRequest) -> MovePlan:
    together = access.check_move(request.volume, request.target)
    pins = {key: pin for key, pin in access.pins().items() if key in together}
    plan = MovePlan(request=request, copies=[], replicated=[], hidden={})
    for key, pin in pins.items():
        if pin.is_movable:
            plan.replicated.append(key)
        else:
            _plan_copy(access, plan, key, pin)
    return plan


def _plan_copy(access: VolumeAccess, plan: MovePlan, key: str, pin: VolumePin) -> None:
    """Add what an ordinary volume needs. It looks at the disks, because the reports may predate an interrupted move."""
    source = pin.host
    target = plan.request.target
    if pin.swap:
        raise ManorError(f"{key} waits for {source} to finish a move or restore; see `manor volumes`")
    on_source = access.on_node(source, "state", key)
    status = VolumeStatus(pin, Observation(has_copy=on_source == "present"))
    if source != target and access.on_node(target, "state", key) == "present":
        if status.is_live:
            raise ManorError(f"{target} has a stale copy; `manor volumes remove {key} --node {target}` deletes it")
        if target not in pin.empty_on:
            remedy = f"`manor volumes promote {key} {target}` uses the copy on {target}"
            raise ManorError(f"{key} is gone from {source}; {remedy}")
        return  # an interrupted move has put it there, and the scheduler follows
    if on_source == "moved":
        plan.hidden[key] = source
    elif not status.is_live:
        raise ManorError(f"{key} does not exist on {source}; {_remedy_for_absence(pin)}")
    if source != target:
        plan.copies.append(Step(volume=key, source=source, target=target, generation=pin.generation))


def _remedy_for_absence(pin: VolumePin) -> str:
    if pin.state is State.AWAITING_DUMP:
        return "`manor deploy` creates it from its restored dump, and then it can move"
    if pin.has_existed:
        return "restore it with `manor backup restore --lost`"
    return "start a service that mounts it, and then it can move"


def _run(access: VolumeAccess, plan: MovePlan) -> None:
    target = plan.request.target
    for key, node in plan.hidden.items():
        access.on_node(node, "reinstate", key)
    if plan.copies:
        _copy(access, plan)  # the scheduler lets the replicated ones follow
    elif plan.replicated:
        with changes.attempt(plan.request.volume, f"{', '.join(plan.replicated)}: the move to {target} goes on"):
            access.apply(MoveReplicatedVolume(volume=plan.request.volume, node=target))
    if plan.replicated:
        wait_for_volumes(access.agent, plan.replicated, access.say, target=target)


def _take_increments(access: VolumeAccess, copies: list[Step]) -> None:
    """Back up the latest files at the source. A copy has new ctimes, so no later increment shows how old they are."""
    keys = {step.volume for step in copies}
    pins = [pin for key, pin in access.pins().items() if key in keys]
    if sources := {pin.host for pin in pins if pin.continuous is not None and not pin.continuous.is_wal}:
        BackupNodes(access).catch_up(copies[0].volume.partition("/")[0], sources)


def _copy(access: VolumeAccess, plan: MovePlan) -> None:
    target = plan.request.target
    access.operations.require_participants(plan.copies)
    _take_increments(access, plan.copies)
    available = int(access.on_node(target, "available", plan.copies[0].volume))
    sizes = [int(access.on_node(step.source, "size", step.volume)) for step in plan.copies]
    require_space(target, [Space(needed=size, available=available) for size in sizes])
    access.operations.run(Operation(reason=f"a move to {target}", steps=plan.copies, request=plan.request.digest), {})
