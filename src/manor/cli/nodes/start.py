"""`manor node start-services`: start what a node holds back after a boot. It needs SSH, but no verwalter."""

from __future__ import annotations

import sys
from collections.abc import Collection, Sequence
from typing import Final

from manor.cli.confirmation import confirm
from manor.config.errors import ManorError, visible
from manor.config.findings import report_findings
from manor.data.volume_operations.evidence import ClusterKnowledge, ask_cluster, gather_evidence
from manor.data.volume_operations.fencing import FENCE
from manor.data.volume_operations.start_plan import StartPlan, plan_start
from manor.deploy.client import changes
from manor.deploy.client.wait import Waiting, announce_if_slow, to_stderr
from manor.deploy.provision.calls import Call
from manor.deploy.provision.clusters import Cluster
from manor.deploy.provision.remote import Remote
from manor.host.lithos_files.boot_override import BootOverride
from manor.host.lithos_files.state import InstanceStatus
from manor.host.volumes.fence import FenceRequest
from manor.lithos.commands.boot_override import Overridden, has_started
from manor.model.names import name_instance

_OVERRIDE: Final[Call[BootOverride, Overridden]] = Call(name="override-boot-hold", response=Overridden)


def start_services(remote: Remote, node: str, *, confirmed: bool, cluster: Cluster | None = None) -> None:
    """Start what waits for a schedule, except what the cluster knows to be stale, moved, stopped or removed.

    Raises ManorError if all is left out, or an instance neither runs nor awaits a dependency afterwards.
    """
    plan = gather_plan(remote, node, cluster)
    report_findings(plan.findings, to_stderr)
    if not (plan.starting or plan.left_out):
        print(f"nothing on {node} waits for a schedule")
        return
    if not confirmed and (plan.starting or plan.fences):
        confirm(_describe_effect(node, plan), refusal=None)
        later = gather_plan(remote, node, cluster) if sys.stdin.isatty() else plan
        if not (set(later.left_out) <= set(plan.left_out) and later.fences.keys() == plan.fences.keys()):
            raise ManorError("nothing was changed, because the cluster has changed during the question; repeat this")
    if plan.fences:
        volumes = ", ".join(plan.fences)
        with (
            changes.attempt(f"fence on {node}", f"no container on {node} may use its copy of {volumes}"),
            announce_if_slow(Waiting(f"the fence of {volumes}", [node])),
        ):
            FENCE(remote, FenceRequest(generations=plan.fences))
    if not plan.starting:
        raise ManorError(
            f"nothing was started on {node}, because all that waits there is left out; "
            f"bring {node} back into the cluster (`manor doctor`), and it follows the leader's schedule"
        )
    with (
        changes.attempt(node, f"{node} no longer waits for a schedule"),
        announce_if_slow(Waiting("services to start", [node])),
    ):
        instances = _OVERRIDE(remote, BootOverride(left_out=plan.left_out)).instances
    _report_starts(node, instances, plan.left_out)


def gather_plan(remote: Remote, node: str, cluster: Cluster | None) -> StartPlan:
    """Return what to do on a node. It is asked first, so that the cluster's response is the later one."""
    evidence = gather_evidence(node, lambda _: remote, {}, None)
    inspection = evidence.inspection
    if inspection is None:
        raise ManorError(f"nothing was started on {node}: {evidence.obstacle}; see `manor doctor`")
    if inspection.instances is None:
        raise ManorError(f"lithos is not running on {node}; see `systemctl status lithos` there")
    knowledge = ClusterKnowledge() if cluster is None else ask_cluster(cluster, node)
    return plan_start(evidence, inspection, knowledge)


def _describe_effect(node: str, plan: StartPlan) -> str:
    effects = []
    if plan.starting:
        effects.append(f"{node} will start {', '.join(map(name_instance, plan.starting))}.")
    if plan.fences:
        effects.append(f"No container on {node} will use its copy of {', '.join(plan.fences)}.")
    if plan.starting and not plan.has_leader:
        effects.append("If a volume is in use on another node by now, what is written to it here will be lost.")
    return " ".join(effects)


def _report_starts(node: str, instances: Sequence[InstanceStatus], left_out: Collection[str]) -> None:
    failures = []
    for instance in instances:
        name = name_instance(instance.name)
        if has_started(instance):
            print(f"{name} has started")
        elif instance.name in left_out:
            continue
        elif instance.waits_for is not None and not instance.awaits_schedule:
            print(f"{name} starts after {instance.waits_for}")
        else:
            failures.append(f"{name} ({visible(instance.error or instance.state)})")
    if failures:
        raise ManorError(f"not running on {node}: {', '.join(failures)}; fix that, and lithos starts it")
