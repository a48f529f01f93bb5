"""Start what a one-off container depends on, as `docker compose run` does."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field

from manor.config.errors import ManorError
from manor.config.findings import warn
from manor.deploy.client.conditions.runs import DependenciesUp
from manor.deploy.client.connection import Connection
from manor.deploy.client.snapshot import ClusterView
from manor.deploy.client.timeouts import SETTLES_WITHIN_S
from manor.deploy.client.wait import DeadlineExceeded
from manor.deploy.compose.parser.model import Project
from manor.deploy.deployment.execute.scaling import send_counts
from manor.http.client import Client
from manor.model.rules.releases import declared_role
from manor.model.views.services import ServiceStatus


@dataclass(frozen=True)
class Dependency:
    service: str
    is_required: bool = True
    must_be_healthy: bool = False
    profiles: tuple[str, ...] = ()
    only_started: bool = False  # `service_started`; a release does not tell


Graph = Mapping[str, list[Dependency]]


@dataclass
class DependencyPlan:
    """The dependencies to start (`stopped`) and to wait for (`awaited`, which includes the former)."""

    stopped: list[str] = field(default_factory=list)
    awaited: list[Dependency] = field(default_factory=list)


def dependency_graph(view: ClusterView, project: str, local: Project | None) -> Graph:
    """Return each service's dependencies, from the Compose file or else from the serving release."""
    graph: dict[str, list[Dependency]] = {}
    state = view.schedule.state_of(project)
    slot = state.slots[state.slot] if state and state.slots else None
    if slot is not None and slot.declaration:
        role = declared_role(slot.declaration, slot.daemons, slot.commands)
        graph |= {name: list(map(Dependency, daemon.after)) for name, daemon in role.daemons.items()}
        graph |= {name: list(map(Dependency, command.after)) for name, command in role.commands.items()}
    specs = local.spec.services if local is not None else {}
    for name, spec in specs.items():
        graph[name] = [
            Dependency(
                dependency,
                options.required,
                options.condition == "service_healthy",
                tuple(specs[dependency].profiles),
                only_started=options.condition == "service_started" and not specs[dependency].post_start,
            )
            for dependency, options in spec.depends_on.items()
            if dependency in specs
        ]
    return graph


def needed_services(graph: Graph, service: str, profiles: Collection[str]) -> list[str]:
    """Return a service's direct and indirect dependencies, except optional ones that are in none of `profiles`."""
    needed = [service]
    for name in needed:
        for dependency in graph.get(name, ()):
            is_active = not dependency.profiles or not {"*", *dependency.profiles}.isdisjoint(profiles)
            if dependency.service not in needed and (dependency.is_required or is_active):
                needed.append(dependency.service)
    return needed[1:]


def plan_dependencies(graph: Graph, services: Mapping[str, ServiceStatus], service: str) -> DependencyPlan:
    """Return the dependencies to start and to wait for.

    Raises ManorError if a required one is not deployed. Jobs have run with the deployment, and do not run again.
    """
    plan = DependencyPlan()
    visited = [service]
    for name in visited:
        for dependency in graph.get(name, ()):
            status = services.get(dependency.service)
            if status is None and dependency.is_required:
                deploy = "manor deploy" + "".join(f" --profile {profile}" for profile in dependency.profiles[:1])
                problem = f"`{name}` depends on `{dependency.service}`, which is not deployed"
                raise ManorError(f"{problem}; run `{deploy}`, or add --no-deps")
            if status is None or dependency.service == service:
                continue
            if dependency.service not in visited:
                visited.append(dependency.service)
                if status.manual_count == 0:
                    plan.stopped.append(dependency.service)
            if status.manual_count == 0 or (status.state not in ("job", "stopped", "completed") and not status.is_up):
                plan.awaited.append(dependency)
    return plan


def start_stopped(agent: Client, project: str, names: Collection[str], say: Callable[[str], None]) -> None:
    for name in names:
        say(f"starting {name}, which was stopped; it keeps running afterwards")
    send_counts(Connection(agent), project, dict.fromkeys(names))


def start_dependencies(agent: Client, project: str, plan: DependencyPlan, say: Callable[[str], None]) -> None:
    """Start the planned dependencies and wait for them. Raises ManorError if one that must be healthy is not."""
    start_stopped(agent, project, plan.stopped, say)
    awaited = {dependency.service for dependency in plan.awaited}
    essential = {
        dependency.service for dependency in plan.awaited if dependency.is_required and dependency.must_be_healthy
    }
    only_started = awaited - {dependency.service for dependency in plan.awaited if not dependency.only_started}
    if starting := sorted(awaited.difference(plan.stopped)):
        say(f"waiting for {', '.join(starting)}; --no-deps skips this")
    condition = DependenciesUp(project, awaited, essential, only_started)
    try:
        Connection(agent, say).wait(condition, within_s=SETTLES_WITHIN_S)
    except DeadlineExceeded as error:
        if not essential.isdisjoint(condition.pending):
            raise
        condition.warnings.append(f"gave up waiting for {error.waiting}")
    for warning in condition.warnings:
        warn(warning, say=say)
