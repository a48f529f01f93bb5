"""`manor wait`: wait until the containers of services exit, and exit with their status."""

from __future__ import annotations

import math

from manor.cli.projects.down import remove_project
from manor.cli.runner import Command, Context, Parser
from manor.deploy.client.conditions.reports import require_reports, unreported_nodes
from manor.deploy.client.conditions.services import changing_nodes
from manor.deploy.client.snapshot import ClusterSnapshot, ClusterView
from manor.deploy.client.wait import Done, Outcome, Waiting
from manor.deploy.deployment.runs.exits import ExitWatch
from manor.deploy.deployment.services import pick_services
from manor.model.views.services import ServiceStatus


def _arguments(parser: Parser) -> None:
    add = parser.add_argument
    add("names", metavar="SERVICE", nargs="+", help="services of this project")
    add("--down-project", action="store_true", help="then remove the project, as `manor down --yes` does")


def _run(context: Context) -> int:
    project, names = context.project.services(context.options.names)
    view = context.connection.view(needs_leader=True)
    watches = {service.service: ExitWatch() for service in pick_services(view.services(project), names, project)}
    statuses: list[int] = []

    def print_exits(snapshot: ClusterSnapshot) -> Outcome[ClusterView]:
        view = snapshot.view
        snapshot.require_leader()
        services = view.services(project) if project in view.projects else {}
        for name, watch in list(watches.items()):
            if name in services:
                require_reports(view, _deciding_nodes(view, services[name]), f"it is unknown whether {name} runs")
            result = watch.observe(services.get(name), view.nodes)
            if result is not None:
                print(f"{project}/{name}: {result.text}", flush=True)
                statuses.append(result.status)
                del watches[name]
        nodes = {node for name in watches for node in _deciding_nodes(view, services[name])}
        return Waiting(f"{', '.join(watches)} to exit", nodes) if watches else Done(view)

    view = context.connection.wait(print_exits, within_s=math.inf)
    if context.options.down_project and project in view.projects:
        remove_project(context.agent, project, is_running=context.is_running)
    return next(filter(None, statuses), 0)


def _deciding_nodes(view: ClusterView, service: ServiceStatus) -> set[str]:
    """Return the nodes that run a service or job, or may do so."""
    nodes = {instance.node for instance in service.instances} | changing_nodes(view, service)
    if service.state in ("job", "stopped"):
        nodes.update(unreported_nodes(view, service.project), (run.node for run in service.runs or ()))
    return nodes


main = Command(
    "wait",
    "Wait until every instance of the services has exited or was stopped, and exit with the first failure's status.",
    _run,
    _arguments,
    project=True,
    epilog="An exit counts even if the instance is restarted. For a job, it is the current run, or else the last.",
    intermixed=True,
)
