"""Set the instance counts of services by hand, and wait until they hold."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

from manor.config.errors import ManorError
from manor.deployment.last_lines import process_log_lines
from manor.deployment.services import ClusterView, ServiceStatus, manual_counts
from manor.deployment.updates import send_action
from manor.http.client import Client

POLL_S: Final = 0.5
SETTLES_WITHIN_S: Final = 300.0
PLACED_WITHIN_S: Final = 30.0  # a node may first have to fetch the image
RESTARTS_MAX: Final = 3


def set_counts(
    agent: Client, project: str, counts: Mapping[str, int | None], report: Callable[[ServiceStatus], None]
) -> None:
    """Override counts, or with None return to the file's. `report` gets each service when it has settled."""
    for name, count in counts.items():
        send_action(agent, project, action="scale", daemon=name, count="auto" if count is None else count)
    left, started_at = dict(counts), time.monotonic()
    while left:
        view, waited_s = ClusterView.fetch(agent), time.monotonic() - started_at
        services = view.services(project)
        for name, count in list(left.items()):
            service = services[name]
            if service.manual_count == count and service.state in ("running", "stopped", "completed"):
                report(service)
                del left[name]
            elif is_stuck(service, waited_s) and (service.manual_count == count or waited_s > SETTLES_WITHIN_S):
                nodes = {instance.node for instance in service.instances}
                raise ManorError(
                    f"{name}: {service.ready} of {service.wanted} ready: {service.error or service.state}"
                    f"{process_log_lines(agent, project, nodes, [name])}\n"
                    "The new count stays set; see `manor ps` and `manor status`."
                )
        if left:
            time.sleep(POLL_S)


def is_stuck(service: ServiceStatus, waited_s: float) -> bool:
    is_crashing = any(
        one.state == "failing" and (one.exited or one.restarts >= RESTARTS_MAX) for one in service.instances
    )
    return is_crashing or waited_s > (PLACED_WITHIN_S if service.state == "unplaced" else SETTLES_WITHIN_S)


def describe_manual_counts(schedule: Mapping[str, Any], project: str, services: set[str]) -> Iterator[str]:
    """Warnings for a deployment, whose counts lose against those set by hand."""
    for service, override in manual_counts(schedule, project).items():
        if service in services:
            by = f"by {override.by}" if override.by else "by hand"
            what = f"was scaled to {override.count} {by}" if override.count else f"was stopped {by}"
            undo = f"manor scale -p {project} {service}=auto"
            yield f"warning: {service} {what}, which overrides the file; `{undo}` returns to the file's count"
