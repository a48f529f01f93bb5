"""Set the instance counts of services by hand."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping
from typing import Final

from manor.config.findings import warn
from manor.deploy.client import changes
from manor.deploy.client.connection import Connection
from manor.deploy.client.snapshot import ClusterSnapshot, ClusterView, fetch_schedule
from manor.deploy.client.wait import DeadlineExceeded, Done, Outcome, Waiting, to_stderr
from manor.deploy.deployment.execute.updates import apply_action
from manor.model.actions import Scale
from manor.model.reports import NodeReport
from manor.model.views.services import ServiceStatus

IMAGES_WITHIN_S: Final = 120.0  # as long as an update waits for them


def wait_for_images(
    connection: Connection, project: str, counts: Mapping[str, int | None], say: Callable[[str], None]
) -> None:
    """Wait until new nodes have fetched the images.

    The scheduler would skip them, and never moves an instance later.
    """

    def images_fetched(snapshot: ClusterSnapshot) -> Outcome[None]:
        lacking = nodes_without_images(snapshot.view, project, counts)
        return Waiting("the image", lacking) if lacking else Done(None)

    try:
        connection.reporting_to(say).wait(images_fetched, within_s=IMAGES_WITHIN_S, quiet_s=0)
    except DeadlineExceeded as error:
        lacking = ", ".join(error.waiting.nodes)
        warn(f"the image has not reached {lacking}, which gets no new instance", "see `manor status`", say=say)


def nodes_without_images(view: ClusterView, project: str, counts: Mapping[str, int | None]) -> list[str]:
    """Return the nodes that would get some of the additional instances, if they had the image."""
    state = view.schedule.state_of(project)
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


def send_counts(
    connection: Connection, project: str, counts: Mapping[str, int | None], *, removes: bool = False
) -> None:
    """Override counts, or with None return to the file's: all or none, if the scheduler can do that.

    A count of 0 stops a service, whose writable layers stay unless this `removes` its instances.
    """
    wanted: dict[str, int | str] = {name: "auto" if count is None else count for name, count in counts.items()}
    for name in counts:
        changes.pending(f"{project}/{name}", f"{project}/{name} was not changed")
    if len(counts) > 1 and _scales_atomically(connection, project):
        with _recorded(project, counts):
            apply_action(connection, Scale(role=project, counts=wanted, removes=removes))
        return
    for name, count in counts.items():
        with _recorded(project, {name: count}):
            apply_action(connection, Scale(role=project, daemon=name, count=wanted[name], removes=removes))


def _scales_atomically(connection: Connection, project: str) -> bool:
    """Return whether the project has the built-in scheduler."""
    return fetch_schedule(connection.reporting_to(to_stderr)).state_of(project) is not None


@contextlib.contextmanager
def _recorded(project: str, counts: Mapping[str, int | None]) -> Iterator[None]:
    with contextlib.ExitStack() as attempts:
        for name, count in reversed(list(counts.items())):
            attempts.enter_context(changes.attempt(f"{project}/{name}", f"{project}/{name} {_describe_count(count)}"))
        yield


def _describe_count(count: int | None) -> str:
    if count == 0:
        return "is marked as stopped until `manor start`"
    return "is set to the file's count" if count is None else f"is set to {count} instance{'s' * (count != 1)}"
