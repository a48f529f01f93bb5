"""Start what a one-off container depends on, as `docker compose run` does."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field

from manor.compose.parser.model import Project
from manor.config.errors import ManorError
from manor.deployment.scaling import POLL_S, is_stuck
from manor.deployment.services import ClusterView, ServiceStatus, role_state
from manor.deployment.updates import send_action
from manor.http.client import Client
from manor.verwalter.scheduler.roles.releases import declared_role
from manor.verwalter.scheduler.roles.starts import STARTED_AFTER_MS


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
    """`stopped` are to be started. `awaited` are to be waited for; they include `stopped`."""

    stopped: list[str] = field(default_factory=list)
    awaited: list[Dependency] = field(default_factory=list)


def dependency_graph(view: ClusterView, project: str, local: Project | None) -> Graph:
    """What each service depends on: by the Compose file, and for services that it lacks, by the serving release."""
    graph: dict[str, list[Dependency]] = {}
    if (state := role_state(view.schedule, project)) and state.slots and (slot := state.slots[state.slot]).declaration:
        role = declared_role(slot.declaration, slot.daemons, slot.commands)
        graph |= {name: list(map(Dependency, daemon.after)) for name, daemon in role.daemons.items()}
        graph |= {name: list(map(Dependency, command.after)) for name, command in role.commands.items()}
    specs = local.spec.services if local is not None else {}
    for name, spec in specs.items():
        graph[name] = [
            Dependency(
                other,
                how.required,
                how.condition == "service_healthy",
                tuple(specs[other].profiles),
                only_started=how.condition == "service_started" and not specs[other].post_start,
            )
            for other, how in spec.depends_on.items()
            if other in specs
        ]
    return graph


def needed_services(graph: Graph, service: str, profiles: Collection[str]) -> list[str]:
    """All that a service depends on, also indirectly, except what is optional and in none of these profiles."""
    found = [service]
    for name in found:
        for dependency in graph.get(name, ()):
            is_active = not dependency.profiles or not {"*", *dependency.profiles}.isdisjoint(profiles)
            if dependency.service not in found and (dependency.is_required or is_active):
                found.append(dependency.service)
    return found[1:]


def plan_dependencies(graph: Graph, services: Mapping[str, ServiceStatus], service: str) -> DependencyPlan:
    """Raises ManorError if a required one is not deployed. Jobs have run with the deployment, and do not run again."""
    plan, visited = DependencyPlan(), [service]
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
                plan.stopped += [dependency.service] if status.manual_count == 0 else []
            if status.manual_count == 0 or (status.state not in ("job", "stopped", "completed") and not status.is_up):
                plan.awaited.append(dependency)
    return plan


def start_stopped(agent: Client, project: str, names: Collection[str], say: Callable[[str], None]) -> None:
    for name in names:
        say(f"starting {name}, which was stopped; it keeps running afterwards")
        send_action(agent, project, action="scale", daemon=name, count="auto")


def start_dependencies(agent: Client, project: str, plan: DependencyPlan, say: Callable[[str], None]) -> None:
    """Carry out a plan. Raises ManorError if a dependency that must be healthy does not get there."""
    start_stopped(agent, project, plan.stopped, say)
    left = {dependency.service for dependency in plan.awaited}
    essential = {one.service for one in plan.awaited if one.is_required and one.must_be_healthy}
    lenient = left - {dependency.service for dependency in plan.awaited if not dependency.only_started}
    if starting := sorted(left.difference(plan.stopped)):
        say(f"waiting for {', '.join(starting)}; --no-deps skips this")
    started_at = time.monotonic()
    while left:
        services = ClusterView.fetch(agent).services(project)
        for name in sorted(left):
            status = services[name]
            if status.manual_count != 0 and (status.is_up or status.state == "stopped"):
                left.remove(name)
            elif is_stuck(status, time.monotonic() - started_at) or (name in lenient and _runs_unready(status)):
                problem = f"{name} is not ready: {status.error or status.state}"
                if name in essential:
                    raise ManorError(f"{problem}; see `manor logs {project}/{name}`, or add --no-deps")
                say(f"warning: {problem}")
                left.remove(name)
        if left:
            time.sleep(POLL_S)


def _runs_unready(service: ServiceStatus) -> bool:
    """Whether it has had its time to become ready. It may be waiting for the very command that depends on it."""
    starts = (instance.since for instance in service.instances if instance.state == "starting" and instance.since)
    return any(time.time() * 1000 - since >= STARTED_AFTER_MS for since in starts)
