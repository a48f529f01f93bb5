"""Released functions of `manor.deployment`."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any

from msgspec import to_builtins
from msgspec.structs import replace

from manor.client.conditions.reports import unreported_nodes
from manor.client.connection import Connection
from manor.client.snapshot import ClusterView
from manor.client.timeouts import REPORTED_WITHIN_S
from manor.client.wait import Waiting, now
from manor.compatibility.retired.deployment.assembly import FORMAT_KEY, built_daemons
from manor.compatibility.retired.deployment.callbacks import apply_changes, settled_services, verify
from manor.compatibility.retired.release_readers import Version
from manor.compatibility.retired.unused.deployment import fetch_release_file
from manor.delivery.progress import Display
from manor.deployment.execute.scaling import send_counts
from manor.deployment.execute.verifier import verify_services
from manor.deployment.options import ChangeOptions
from manor.deployment.plan.goal import Goal
from manor.deployment.plan.planner import make_plan
from manor.deployment.plan.release_diff import describe_uploads
from manor.deployment.plan.requests import rollback_of
from manor.deployment.plan.steps import Wanted
from manor.deployment.release import BuiltRelease
from manor.deployment.session import CallbackDisplay, Session
from manor.deployment.state import ProjectState
from manor.http.client import Client
from manor.lithos.formats.container import DataVolume
from manor.model.release import ReleaseSpec
from manor.model.views.services import ServiceStatus
from manor.provision.clusters import Cluster
from manor.provision.joining import wait_until
from manor.volumes.mounts import name_volumes


def wait_for(within_s: float, what: str, condition: Callable[[], bool]) -> None:
    wait_until(condition, Waiting("a condition", remedy=what, is_shown=True), within_s)


def wait_until_ready(agent: Client, users: Sequence[str], say: Callable[[str], None] = lambda _: None) -> None:
    verify_services(agent, users, say, must_serve=False)


def report_replication(agent: Client, roles: Collection[str], say: Callable[[str], None]) -> None:
    verify(
        Session(Connection(agent), CallbackDisplay(say)),
        [Goal(project=name, replication=True, routes=()) for name in roles],
    )


def follow_rollbacks(cluster: Cluster, agent: Client, targets: Mapping[str, str], display: Display) -> int:
    goals = [Goal(project=name, version=targets[name], is_rollback=True, replication=True) for name in targets]
    verify(Session(Connection(agent), display, cluster), goals)
    return 0


def start_rollbacks(
    agent: Client, names: Sequence[str], version: str | None, display: Display, *, dry_run: bool = False
) -> dict[str, str]:
    session = Session(Connection(agent), display)
    changes = [rollback_of(session.connection, name, version) for name in names]
    apply_changes(session, changes, ChangeOptions(version=version, dry_run=dry_run, yes=True, no_follow=True))
    return {change.state.name: str(change.wanted.rollback_to) for change in changes}


def set_counts(
    agent: Client, project: str, counts: Mapping[str, int | None], report: Callable[[ServiceStatus], None]
) -> None:
    send_counts(Connection(agent), project, counts)
    for service in settled_services(agent, Goal(project=project, counts=counts)):
        report(service)


class ReportWait:
    """A wait until each node of a project has reported or is dead."""

    def __init__(self, project: str) -> None:
        self._project = project
        self._deadline = math.inf

    def is_over(self, view: ClusterView) -> bool:
        is_waiting = bool(unreported_nodes(view, self._project))
        self._deadline = min(self._deadline, now() + REPORTED_WITHIN_S) if is_waiting else math.inf
        return not is_waiting or now() >= self._deadline


def describe_changes(
    agent: Client, release: BuiltRelease, version: str | None, manual_counts: Mapping[str, int | None] = {}
) -> Iterator[str]:
    yield from describe_uploads(agent, release)
    current = fetch_release_file(agent, release.name, version)
    yield from _describe(version, current, release.metadata, manual_counts)


def describe_differences(
    old: Version, new: Version, *, is_first: bool = False, manual_counts: Mapping[str, int | None] = {}
) -> Iterator[str]:
    return _describe(None if is_first else "v0", to_builtins(old), to_builtins(new), manual_counts)


def _describe(
    version: str | None, old: Mapping[str, object], new: Mapping[str, object], counts: Mapping[str, int | None]
) -> Iterator[str]:
    """Return the lines of a plan without its volumes and update orders, which need the cluster's state."""
    state = ProjectState(
        name="", version=version, release=ReleaseSpec.read(old), manual_counts=counts, declares_itself=False
    )
    plan = make_plan(state, Wanted(release=ReleaseSpec.read(new)))
    assert plan.release is not None
    release = replace(plan.release, replaces=None) if old else plan.release
    return replace(plan, release=release, volumes=()).describe()


def volumes_replaced(name: str, left: Collection[str], empty: Collection[str]) -> str | None:
    if not left or not empty:
        return None
    return (
        f"`{name}` would stop using {name_volumes(left)} and start {name_volumes(empty)} empty. "
        "The data stays on its node, but no service would see it. "
        "Keep the old name, or copy the data with `manor volumes`"
    )


def adopted_volumes(release: BuiltRelease, current: Mapping[str, Any]) -> set[str]:
    """Return the new volumes that take over an anonymous one of the running release, and so do not start empty."""
    adopted: set[str] = set()
    for name, daemon, _, config in built_daemons(release):
        if takes_over_volumes(name, daemon.get("named_volumes", ()), current):
            volumes = (volume for volume in config.volumes.values() if isinstance(volume, DataVolume))
            adopted.update(volume.name for volume in volumes if volume.adopts and volume.name)
    return adopted


def takes_over_volumes(daemon: str, named: Iterable[str], current: Mapping[str, Any]) -> bool:
    """Return whether the daemon runs with anonymous VOLUMEs.

    One that drops a named volume may have had that instead.
    """
    running = (current.get("daemons") or {}).get(daemon)
    return running is not None and FORMAT_KEY not in current and set(running.get("named_volumes", ())) <= set(named)
