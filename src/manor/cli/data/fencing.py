"""Ask before volumes are replaced, and fence the nodes that they leave."""

from __future__ import annotations

from collections.abc import Mapping

from manor.cli.confirmation import confirm
from manor.config.findings import Finding, report_findings
from manor.data.volume_operations.access import VolumeAccess
from manor.data.volume_operations.evidence import Contact, gather_evidence
from manor.data.volume_operations.fencing import plan_fences, try_fence
from manor.data.volume_operations.lookup import fetch_inventory
from manor.data.volume_operations.premise_checks import check_copies_lost
from manor.deploy.client import changes
from manor.deploy.client.wait import Done
from manor.model.views.volumes import Inventory


def confirm_and_fence(
    access: VolumeAccess,
    targets: Mapping[str, str],
    *,
    is_confirmed: bool,
    asks_anyway: bool = True,
    refusal: str | None = None,
    source: str = "",
) -> None:
    """Raise ManorError unless each volume's old node has stopped using it, or the operator says that it is off.

    Args:
        targets: the next node of each volume.
        asks_anyway: the command needs a confirmation even if no node is in doubt.
        refusal: the error of that question without a terminal; None lets a script go on.
        source: where the new content is from, if it is a directory.
    """
    for key in targets:
        changes.pending(key, f"{key} was not replaced")
    inventory = fetch_inventory(access)
    if plan_fences(inventory, targets):  # a node without a leader may take the others for dead
        access.connection.wait(lambda _: Done(None), within_s=0)
        inventory = fetch_inventory(access)
    lost = _lost_copies(inventory, targets)
    evidence = {node: gather_evidence(node, access.remote, {}, keys, access.say) for node, keys in lost.items()}
    findings: list[Finding] = []
    for node, found in evidence.items():
        findings += check_copies_lost(found, lost[node], is_member=node in inventory.live_nodes, source=source)
    contradiction = report_findings(findings, access.say)
    silent = [node for node in lost if not evidence[node].is_running and node not in inventory.live_nodes]
    if not is_confirmed and (contradiction or asks_anyway):
        confirm(" ".join(map(_condition, silent)), refusal=contradiction or refusal)
    fences = plan_fences(fetch_inventory(access), targets)  # a node may have returned during the question
    for node, generations in fences.items():
        if node in silent or (node in evidence and evidence[node].contact is Contact.BARE):
            continue
        unfenced = try_fence(access, node, generations, has_responded=node in evidence)
        if unfenced is not None and not is_confirmed:
            remedy = f"no volume was changed; switch {node} off and repeat this, or accept the loss with --yes"
            confirm(_condition(node), refusal=remedy)


def _lost_copies(inventory: Inventory, targets: Mapping[str, str]) -> dict[str, dict[str, str]]:
    """Return the part of `targets` that counts as lost on a node's own disk, by that node."""
    lost: dict[str, dict[str, str]] = {}
    for key, target in sorted(targets.items()):
        volume = inventory.volumes.get(key)
        if volume is not None and volume.node is not None and volume.lost and not volume.replicated:
            lost.setdefault(volume.node, {})[key] = target
    return lost


def _condition(node: str) -> str:
    return f"Go on only if {node} is switched off."
