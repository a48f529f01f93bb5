"""Stop a volume's containers on its old node before another node gets it. A node that counts as dead may still run."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from manor.config.errors import ManorError
from manor.features import Feature
from manor.model.views.volumes import Inventory
from manor.provision.calls import Call
from manor.provision.remote import RemoteFailed, RootRefused
from manor.volume_operations.access import VolumeAccess
from manor.volumes.fence import FenceRequest

_REACHED_WITHIN_S: Final = 20.0
_FENCE: Final[Call[FenceRequest, str]] = Call(
    name="fence", response=str, needs=Feature.FENCES, older=lambda _: [], timeout_s=120.0
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Unfenced:
    """A node on which a volume's containers may still run."""

    node: str
    cause: str
    is_running: bool  # it has responded; otherwise it may be off

    def warning(self, volumes: Iterable[str]) -> str:
        return f"warning: {self.cause}; unless it is off, it may take writes to {', '.join(volumes)} that are then lost"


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


def try_fence(access: VolumeAccess, node: str, generations: dict[str, int]) -> Unfenced | None:
    """Fence volumes on one node as `fence_node` does, and tell the user the result."""
    access.say(f"{node}: stopping the containers of {', '.join(generations)}")
    unfenced = fence_node(access, node, FenceRequest(generations=generations))
    if unfenced is None:
        access.say(f"{node}: they are stopped, and start again only if it rejoins the cluster and still has the volume")
    else:
        access.say(unfenced.warning(generations))
    return unfenced


def fence_node(access: VolumeAccess, node: str, request: FenceRequest) -> Unfenced | None:
    """Return None once the node has confirmed the stop, or else why it has not."""
    if (unreachable := probe_node(access, node)) is not None:
        return unreachable
    try:
        _FENCE(access.remote(node), request)
    except RemoteFailed as error:
        return Unfenced(node=node, cause=f"{node} is running, and could not be fenced ({error})", is_running=True)
    return None


def probe_node(access: VolumeAccess, node: str) -> Unfenced | None:
    """Return None if a node responds over SSH, or else why it does not."""
    try:
        access.remote(node).run("true", timeout_s=_REACHED_WITHIN_S)
    except RootRefused:  # which is a response
        return None
    except RemoteFailed as error:
        return Unfenced(node=node, cause=f"cannot reach {node} over SSH ({error})", is_running=False)
    except ManorError:
        return Unfenced(node=node, cause=f"cannot reach {node}, for which no SSH login is known", is_running=False)
    return None
