"""`manor wait`: wait until the containers of services exit, and exit with their status."""

from __future__ import annotations

import time

from manor.cli.down import remove_project
from manor.cli.runner import Command, Context, Parser
from manor.deployment.exits import ExitWatch
from manor.deployment.scaling import POLL_S
from manor.deployment.services import ClusterView, pick_services


def _arguments(parser: Parser) -> None:
    add = parser.add_argument
    add("names", metavar="SERVICE", nargs="+", help="services of this project")
    add("--down-project", action="store_true", help="then remove the project, as `manor down --yes` does")


def _run(context: Context) -> int:
    project, names = context.project.services(context.options.names)
    view = ClusterView.fetch(context.agent)
    watches = {service.service: ExitWatch() for service in pick_services(view.services(project), names, project)}
    status = 0
    while True:
        services = view.services(project) if project in view.projects else {}
        for name, watch in list(watches.items()):
            result = watch.observe(services.get(name), view.nodes)
            if result is not None:
                print(f"{project}/{name}: {result.text}", flush=True)
                status = status or result.status
                del watches[name]
        if not watches:
            break
        time.sleep(POLL_S)
        view = ClusterView.fetch(context.agent)
    if context.options.down_project and project in view.projects:
        remove_project(context.agent, project)
    return status


main = Command(
    "wait",
    "Wait until every instance of the services has exited or was stopped, and exit with the first failure's status.",
    _run,
    _arguments,
    project=True,
    epilog="An exit counts even if the instance is restarted. For a job, it is the current run, or else the last.",
    intermixed=True,
)
