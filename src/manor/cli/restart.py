"""`manor restart`: replace the instances of services, in a rolling update."""

from __future__ import annotations

import sys
import time
from typing import Final

from manor.cli.runner import Command, Context, Parser
from manor.config.errors import ManorError
from manor.delivery.retry import retrying
from manor.deployment.served_routes import check_served
from manor.deployment.services import ClusterView, pick_services
from manor.deployment.updates import send_action
from manor.http.client import Client
from manor.verwalter.models import RoleInfo

POLL_S: Final = 0.5


def _arguments(parser: Parser) -> None:
    text = "services of this project, or PROJECT/SERVICE (default: all)"
    parser.add_argument("names", metavar="SERVICE", nargs="*", help=text)


def _run(context: Context) -> None:
    project, names = context.project.services(context.options.names)
    if len(names) != 1:  # the scheduler checks a single name
        services = pick_services(ClusterView.fetch(context.agent).services(project), names, project)
        names = [service.service for service in services if names or service.instances]
    for name in names:
        _restart(context.agent, project, name)
    check_served(context.agent, project, context.warn, names)


def _restart(agent: Client, project: str, service: str) -> None:
    send_action(agent, project, action="restart", daemon=service)
    shown = None
    while update := (role := retrying(lambda: agent.get("/v1/roles", dict[str, RoleInfo]))[project]).update:
        if update.direction == "backward" or update.paused:
            raise ManorError(f"the restart was stopped: {update.reason or 'by an operator'}")
        if update.waits_for not in (None, shown):
            print(f"waiting for {(shown := update.waits_for)}", file=sys.stderr)
        time.sleep(POLL_S)
    if role.restart_error:
        raise ManorError(f"the restart was rolled back: {role.restart_error}")
    print(f"{project}/{service} is restarted", flush=True)


main = Command(
    "restart",
    "Replace the instances of services with new ones, in their usual update order.",
    _run,
    _arguments,
    project=True,
)
