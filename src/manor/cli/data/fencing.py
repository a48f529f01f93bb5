"""Ask before volumes are replaced, and fence the nodes that they leave."""

from __future__ import annotations

from collections.abc import Mapping

from manor.cli.confirmation import confirm
from manor.client import changes
from manor.volume_operations.access import VolumeAccess
from manor.volume_operations.fencing import Unfenced, plan_fences, probe_node, try_fence
from manor.volume_operations.lookup import fetch_inventory


def confirm_and_fence(
    access: VolumeAccess,
    targets: Mapping[str, str],
    *,
    is_confirmed: bool,
    asks_anyway: bool = True,
    refusal: str | None = None,
) -> None:
    """Raise ManorError unless each volume's old node has stopped using it, or the operator says that it is off.

    Released scripts recover from a dead node without `--yes`, so they only get a warning of a node that is silent.

    Args:
        targets: the next node of each volume.
        asks_anyway: the command needs a confirmation even if no node is in doubt.
        refusal: the error of that question without a terminal; None lets a script go on.
    """
    for key in targets:
        changes.pending(key, f"{key} was not replaced")
    probes = {} if is_confirmed else _probe_old_nodes(access, targets)
    silent = [node for node, unreachable in probes.items() if unreachable is not None]
    if silent or (asks_anyway and not is_confirmed):
        confirm(" ".join(map(_condition, silent)), refusal=refusal)
    fences = plan_fences(fetch_inventory(access), targets)  # a node may have returned during the question
    for node, generations in fences.items():
        unfenced = None if node in silent else try_fence(access, node, generations, has_responded=node in probes)
        if unfenced is not None and not is_confirmed:
            remedy = f"no volume was changed; switch {node} off and repeat this, or accept the loss with --yes"
            confirm(_condition(node), refusal=remedy if unfenced.is_running else None)


def _probe_old_nodes(access: VolumeAccess, targets: Mapping[str, str]) -> dict[str, Unfenced | None]:
    """Return the result of `probe_node` for each old node, and warn of those that SSH does not reach."""
    probes = {}
    for node, generations in plan_fences(fetch_inventory(access), targets).items():
        unreachable = probes[node] = probe_node(access, node)
        if unreachable is not None:
            access.say(unreachable.warning(generations))
    return probes


def _condition(node: str) -> str:
    return f"Go on only if {node} is switched off."
