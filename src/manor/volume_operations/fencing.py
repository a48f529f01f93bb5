"""Stop a volume's containers on its old node before another node gets it. A node that counts as dead may still run."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from manor.client import changes
from manor.client.timeouts import SSH_RESPONDS_WITHIN_S
from manor.client.wait import Waiting, announce_if_slow
from manor.config.errors import ManorError
from manor.features import Feature
from manor.model.views.volumes import Inventory
from manor.provision.calls import Call
from manor.provision.remote import RemoteFailed, RootRefused
from manor.volume_operations.access import VolumeAccess
from manor.volumes.fence import FenceRequest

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
        unfenced = fence_node(access, node, FenceRequest(generations=generations))
    if unfenced is None:
        changes.made(f"fence on {node}", f"the containers of {volumes} on {node} are stopped until it rejoins")
        access.say(f"{node}: they are stopped, and start again only if it rejoins the cluster and still has the volume")
    else:
        access.say(unfenced.warning(generations))
    return unfenced


def fence_node(access: VolumeAccess, node: str, request: FenceRequest) -> Unfenced | None:
    try:
        _FENCE(access.remote(node), request)
    except RemoteFailed as error:
        return Unfenced(node=node, cause=f"{node} is running, and could not be fenced ({error})", is_running=True)
    return None


def probe_node(access: VolumeAccess, node: str) -> Unfenced | None:
    """Return None if a node responds over SSH, or else why it does not."""
    try:
        with announce_if_slow(Waiting("SSH", [node]), access.say):
            access.remote(node).run("true", timeout_s=SSH_RESPONDS_WITHIN_S)
    except RootRefused:  # which is a response
        return None
    except RemoteFailed as error:
        return Unfenced(node=node, cause=f"cannot reach {node} over SSH ({error})", is_running=False)
    except ManorError:
        return Unfenced(node=node, cause=f"cannot reach {node}, for which no SSH login is known", is_running=False)
    return None
