"""Stop a volume's containers on its old node before another node gets it. A node that counts as dead may still run."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Final

from manor.config.errors import ManorError
from manor.config.findings import warning_line
from manor.data.volume_operations.access import SetFence, VolumeAccess
from manor.data.volume_operations.evidence import probe
from manor.deploy.client import changes
from manor.deploy.client.conditions.services import settles_within_s
from manor.deploy.client.killed_servers import warn_of_kill
from manor.deploy.client.snapshot import ClusterSnapshot
from manor.deploy.client.timeouts import SETTLES_WITHIN_S
from manor.deploy.client.wait import Waiting, announce_if_slow
from manor.deploy.provision.calls import Call
from manor.deploy.provision.forgetting import membership_of
from manor.deploy.provision.remote import CallRefused, RemoteFailed, RootRefused
from manor.host.volumes.fence import FenceRequest, FenceResult, LiftRequest, LiftResult
from manor.model.views.volumes import Inventory
from manor.model.volumes.operation import running_on

FENCE: Final[Call[FenceRequest, FenceResult]] = Call(name="fence", response=FenceResult)
_LIFT: Final[Call[LiftRequest, LiftResult]] = Call(name="lift-fence", response=LiftResult, timeout_s=120.0)


@dataclass(frozen=True, slots=True, kw_only=True)
class Unfenced:
    """A node on which a volume's containers may still run."""

    node: str
    cause: str
    is_running: bool  # it has responded; otherwise it may be off

    def warning(self, volumes: Iterable[str]) -> str:
        return warning_line(
            f"{self.cause}; unless it is off, it may take writes to {', '.join(volumes)} that are then lost"
        )


def plan_fences(inventory: Inventory, targets: Mapping[str, str]) -> dict[str, dict[str, int]]:
    """Return the generation of each volume to fence, by node. `targets` has the next node of each volume.

    A live node needs none, because it follows the schedule. Ceph fences a replicated volume.
    """
    fences: dict[str, dict[str, int]] = {}
    for key, target in sorted(targets.items()):
        volume = inventory.volumes.get(key)
        if volume is None or volume.node is None or volume.replicated:
            continue
        if volume.node != target and volume.node not in inventory.live_nodes:
            fences.setdefault(volume.node, {})[key] = volume.generation
    return fences


def try_fence(
    access: VolumeAccess, node: str, generations: dict[str, int], *, has_responded: bool = False
) -> Unfenced | None:
    """Fence volumes on one node, and tell the user the result.

    Return None once the node has confirmed the stop, or else why it has not. `has_responded`: to `probe_node`.
    """
    volumes = ", ".join(generations)
    access.say(f"{node}: stopping the containers of {volumes}")
    unfenced = None if has_responded else probe_node(access, node)
    if unfenced is None:
        changes.made(f"fence on {node}", f"the containers of {volumes} on {node} may be stopped")
        unfenced = fence_node(access, node, FenceRequest(generations=generations, holder=access.id))
    if unfenced is None:
        changes.made(f"fence on {node}", f"the containers of {volumes} on {node} are stopped until it rejoins")
        access.say(f"{node}: they are stopped, and start again only if it rejoins the cluster and still has the volume")
    else:
        access.say(unfenced.warning(generations))
    return unfenced


def fence_node(access: VolumeAccess, node: str, request: FenceRequest) -> Unfenced | None:
    fence = replace(FENCE, timeout_s=_stops_within_s(access))
    access.set_fences[node] = SetFence(request.generations, [])
    try:
        with announce_if_slow(Waiting("the containers to stop", [node]), access.say):
            result = fence(access.remote(node), request)
    except RemoteFailed as error:
        if isinstance(error, CallRefused | RootRefused):
            del access.set_fences[node]
        return Unfenced(node=node, cause=f"{node} is running, and could not be fenced ({error})", is_running=True)
    access.set_fences[node] = SetFence(request.generations, result.stopped)
    for server in result.killed:
        warn_of_kill(node, server, access.say)
    return None


def _stops_within_s(access: VolumeAccess) -> float:
    """Return a time that covers the longest grace period of any project."""
    with contextlib.suppress(ManorError):  # the node has no schedule
        return max(map(settles_within_s, ClusterSnapshot(access.agent).roles.values()), default=SETTLES_WITHIN_S)
    return SETTLES_WITHIN_S


@contextlib.contextmanager
def lifting_fences_on_failure(access: VolumeAccess) -> Iterator[None]:
    """If the block fails, start again what its fences have stopped, where the volumes have certainly stayed."""
    try:
        yield
    except (ManorError, OSError):
        for node, fence in access.set_fences.items():
            try:
                if _has_stayed(access, node, fence.generations):
                    _lift(access, node, fence)
            except ManorError as error:
                access.warn(f"the fence on {node} stays: {error}")
        raise


def _has_stayed(access: VolumeAccess, node: str, generations: Mapping[str, int]) -> bool:
    """Return whether the leader has the volumes on the node as before, and no request could still change that."""
    if any(map(changes.is_made, (membership_of(node), *generations))):
        return False
    snapshot = ClusterSnapshot(access.agent)
    snapshot.require_leader()
    pins = snapshot.schedule.pins
    if node not in snapshot.brief_nodes or running_on(generations, snapshot.schedule.operations):
        return False
    return all(
        key in pins and (pins[key].host, pins[key].generation, pins[key].lock) == (node, generation, None)
        for key, generation in generations.items()
    )


def _lift(access: VolumeAccess, node: str, fence: SetFence) -> None:
    volumes = ", ".join(fence.generations)
    access.say(f"{node}: starting the containers of {volumes} again")
    request = LiftRequest(volumes=list(fence.generations), holder=access.id, stopped=fence.stopped)
    with announce_if_slow(Waiting("the containers to start", [node]), access.say):
        result = _LIFT(access.remote(node), request)
    if result.fenced:
        raise ManorError(f"another command has fenced {', '.join(result.fenced)} too")
    outcome = "were stopped, and run again" if fence.stopped else "are no longer fenced"
    if result.not_ready:
        outcome = f"are no longer fenced, but {', '.join(result.not_ready)} is not ready; see `lithos_ps` there"
    changes.made(f"fence on {node}", f"the containers of {volumes} on {node} {outcome}")


def probe_node(access: VolumeAccess, node: str) -> Unfenced | None:
    """Return None if a node responds over SSH, or else why it does not."""
    evidence = probe(node, access.remote, access.say)
    return None if evidence.is_running else Unfenced(node=node, cause=evidence.obstacle, is_running=False)
