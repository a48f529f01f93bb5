"""The core of `manor wait`: tell from a service's states when all of its instances have exited. It does no I/O."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from manor.model.responses import InstanceInfo, JobInfo, NodeInfo
from manor.model.views.services import ServiceStatus


@dataclass(frozen=True)
class Exit:
    status: int
    text: str


@dataclass
class ExitWatch:
    """Follows one service. Instances that a deployment replaces have not exited: their successors are followed."""

    _restarts: dict[tuple[str, str], int] = field(default_factory=dict)  # of each instance, when it was first seen
    _exits: dict[tuple[str, str], Exit] = field(default_factory=dict)

    def observe(self, service: ServiceStatus | None, nodes: Mapping[str, NodeInfo]) -> Exit | None:
        """Return the result, or None while an instance still runs."""
        if service is None:
            return Exit(0, "removed")
        if service.state == "job":
            return _job_exit(service.job or JobInfo())
        if service.state == "stopped":
            return Exit(0, "stopped")
        for instance in service.instances:
            key = instance.node, instance.name
            if instance.state == "unknown" or key in self._exits:
                continue
            if instance.restarts > self._restarts.setdefault(key, instance.restarts) or instance.exited:
                self._exits[key] = _instance_exit(instance, nodes)
        exits = [self._exits[key] for one in service.instances if (key := (one.node, one.name)) in self._exits]
        if not exits or len(exits) < service.wanted:
            return None
        return next((result for result in exits if result.status), exits[0])


def _instance_exit(instance: InstanceInfo, nodes: Mapping[str, NodeInfo]) -> Exit:
    report = nodes[instance.node].report
    reported = (report.instances or {}).get(instance.name) if report is not None else None
    if reported is not None and reported.exit_status is not None:
        return Exit(reported.exit_status, f"exited with status {reported.exit_status}")
    if instance.exited and instance.state == "ready":
        return Exit(0, "exited with status 0")
    return Exit(1, instance.error or "exited")


def _job_exit(job: JobInfo) -> Exit | None:
    if job.running or job.last is None:
        return None
    if job.last.exit is None:
        return Exit(int(job.last.status != "done"), job.last.status)
    return Exit(job.last.exit, f"exited with status {job.last.exit}")
