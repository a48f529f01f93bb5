"""Set the instance counts of services by hand, and tell when a service is stuck."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

from manor.deployment.services import ClusterView, ServiceStatus, manual_counts, role_state
from manor.deployment.updates import send_action
from manor.http.client import Client
from manor.model.reports import NodeReport
from manor.model.schedule import found_at

POLL_S: Final = 0.5
SETTLES_WITHIN_S: Final = 300.0
PLACED_WITHIN_S: Final = 30.0  # a node may first have to fetch the image
IMAGES_WITHIN_S: Final = 120.0  # as long as an update waits for them
RESTARTS_MAX: Final = 3


def wait_for_images(agent: Client, project: str, counts: Mapping[str, int | None], say: Callable[[str], None]) -> None:
    """Wait until new nodes have fetched the images.

    The scheduler would skip them, and never moves an instance later.
    """
    deadline = time.monotonic() + IMAGES_WITHIN_S
    is_announced = False
    while lacking := ", ".join(nodes_without_images(ClusterView.fetch(agent), project, counts)):
        if time.monotonic() > deadline:
            say(f"warning: the image has not reached {lacking}, which gets no new instance; see `manor status`")
            return
        if not is_announced:
            say(f"waiting for the image to reach {lacking}")
            is_announced = True
        time.sleep(POLL_S)


def nodes_without_images(view: ClusterView, project: str, counts: Mapping[str, int | None]) -> list[str]:
    """Return the nodes that would get some of the additional instances, if they had the image."""
    state = role_state(view.schedule, project)
    sandbox = view.project(project).sandbox
    if state is None or not state.slots or sandbox is None:
        return []
    services = view.services(project)
    setups = state.slots[state.slot].daemons
    growing = [name for name, count in counts.items() if name in setups and _may_grow(services[name], count)]
    images = {setups[name].image for name in growing if not setups[name].volumes}  # a volume decides the node
    active = {name: node for name, node in view.nodes.items() if node.state == "alive" and node.mode.mode == "active"}
    return sorted(name for name, node in active.items() if images and _lacks_images(node.report, sandbox, images))


def _may_grow(service: ServiceStatus, count: int | None) -> bool:
    return service.manual_count is not None if count is None else count > len(service.instances)


def _lacks_images(report: NodeReport | None, sandbox: str, images: set[str]) -> bool:
    if report is None:  # it has just joined
        return True
    if sandbox not in report.sandboxes:
        return report.default_sandbox  # otherwise it cannot run the project at all
    return not images <= report.sandboxes[sandbox].images.keys()


def send_counts(agent: Client, project: str, counts: Mapping[str, int | None]) -> None:
    """Override counts, or with None return to the file's."""
    for name, count in counts.items():
        send_action(agent, project, action="scale", daemon=name, count="auto" if count is None else count)


def is_stuck(service: ServiceStatus, waited_s: float) -> bool:
    if any(instance.cannot_start for instance in service.instances):
        return True
    is_crashing = any(
        instance.state == "failing" and not instance.is_up and (instance.exited or instance.restarts >= RESTARTS_MAX)
        for instance in service.instances
    )
    return is_crashing or waited_s > (PLACED_WITHIN_S if service.state == "unplaced" else SETTLES_WITHIN_S)


def describe_manual_counts(
    schedule: Mapping[str, Any], project: str, services: set[str], jobs: set[str] | None = None
) -> Iterator[str]:
    """Yield a warning for each count that was set by hand, and so overrides the file, and for each paused schedule."""
    for service, override in manual_counts(schedule, project).items():
        if service in services:
            by = f"by {override.by}" if override.by else "by hand"
            what = f"was scaled to {override.count} {by}" if override.count else f"was stopped {by}"
            undo = f"manor scale -p {project} {service}=auto"
            yield f"warning: {service} {what}, which overrides the file; `{undo}` returns to the file's count"
    state = role_state(schedule, project)
    if state is None:
        return
    for job in state.cron:
        if jobs is not None and job not in jobs:  # the deployment removes it
            continue
        if state.pause_of(job) and found_at(schedule, "roles", project, "jobs", job, "schedule"):
            yield f"warning: the schedule of {job} stays paused; `manor start {project}/{job}` resumes it"
