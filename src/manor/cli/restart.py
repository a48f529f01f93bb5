"""`manor restart`: replace the instances of services, in a rolling update."""

from __future__ import annotations

import sys
import time
from typing import Final

from manor.cli.runner import Command, Context, Parser
from manor.config.errors import ManorError
from manor.delivery.retry import retrying
from manor.deployment.served_routes import check_served
from manor.deployment.services import ClusterView, ServiceStatus, long_running
from manor.deployment.updates import send_action
from manor.http.client import Client
from manor.verwalter.models import RoleInfo

POLL_S: Final = 0.5


def _arguments(parser: Parser) -> None:
    text = "services of this project, or PROJECT/SERVICE (default: all)"
    parser.add_argument("names", metavar="SERVICE", nargs="*", help=text)


def _run(context: Context) -> None:
    project, names = context.project.services(context.options.names)
    view = ClusterView.fetch(context.agent)
    known = view.services(project) if project in view.projects else {}
    if len(names) != 1 or names[0] in known:  # a custom scheduler may know other names
        services = long_running(view, project, names)
        skipped = [_describe_skipped(service) for service in services if not service.instances]
        running = [service.service for service in services if service.instances]
        if skipped and (names or not running):
            raise ManorError(f"nothing was restarted: {'; '.join(skipped)}")
        for reason in skipped:
            context.warn(f"not restarted: {reason}")
        names = running
    for name in names:
        _restart(context.agent, project, name)
    check_served(context.agent, project, context.warn, names)


def _describe_skipped(service: ServiceStatus) -> str:
    if service.manual_count == 0:
        return f"`{service.service}` is stopped (use `manor start {service.service}`)"
    return f"`{service.service}` has no instances ({service.error or 'see `manor ps`'})"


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
