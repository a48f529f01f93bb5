"""`manor down` and `manor remove`: take a whole project off the cluster."""

from __future__ import annotations

import sys
import time
from typing import Final

from manor.cli.runner import Command, Context, Parser
from manor.config.errors import ManorError
from manor.delivery.retry import retrying
from manor.deployment.services import ClusterView
from manor.deployment.updates import send_action
from manor.http.client import Client

POLL_S: Final = 0.5
STOP_WITHIN_S: Final = 300.0


def _down_arguments(parser: Parser) -> None:
    parser.add_argument("-y", "--yes", action="store_true", help="do not ask for confirmation")


def _remove_arguments(parser: Parser) -> None:
    parser.add_argument("name", metavar="PROJECT", help="the name of the project, or role")


def _down(context: Context) -> None:
    """Ask first: `manor up` is local, so someone may expect `manor down` to be local too."""
    project, cluster = context.project.name, context.cluster.name
    if project not in ClusterView.fetch(context.agent).projects:
        print(f"{project} is not deployed on the cluster `{cluster}`")
        return
    if not context.options.yes:
        if not sys.stdin.isatty():
            raise ManorError(f"this stops all of {project} on the cluster `{cluster}`; confirm it with --yes")
        if input(f"Stop all of {project} on the cluster `{cluster}`? [y/N] ").strip().lower() not in ("y", "yes"):
            raise ManorError("not confirmed; nothing was stopped")
    _remove(context.agent, project)


def _remove(agent: Client, role: str) -> None:
    send_action(agent, role, action="remove")
    prefix, deadline = f"{agent.get('/v1/roles')[role]['sandbox']}/", time.monotonic() + STOP_WITHIN_S
    while running := [
        host
        for host, node in retrying(lambda: agent.get("/v1/nodes")).items()
        if node["state"] != "dead"
        and any(name.startswith(prefix) for name in (node["report"] or {}).get("instances") or ())
    ]:
        if time.monotonic() > deadline:
            raise ManorError(f"{role} is removed, but still runs on {', '.join(running)}; see `manor status`")
        time.sleep(POLL_S)
    print(f"{role} is removed; its volumes are kept (`manor volumes`)")


_KEPT: Final = "Its volumes are kept, and `manor deploy` starts it again."
down = Command(
    "down",
    f"Stop all services and cron jobs of this project on the cluster. {_KEPT}",
    _down,
    _down_arguments,
    project=True,
)
remove = Command(
    "remove",
    f"Stop all services and cron jobs of a project, without asking. {_KEPT}",
    lambda context: _remove(context.agent, context.options.name),
    _remove_arguments,
)
