"""`manor restart` and `manor remove`: send one action to the scheduler, and wait until it has taken effect."""

from __future__ import annotations

import sys
import time
from typing import Final

from manor.cli.clusters import act
from manor.cli.runner import INTERRUPTED as INTERRUPTED
from manor.cli.runner import Command, Context
from manor.config.errors import ManorError
from manor.delivery.retry import retrying
from manor.http.client import Client

POLL_S: Final = 0.5
STOP_WITHIN_S: Final = 300.0


def _send(agent: Client, role: str, **action: str) -> None:
    answer = act(agent, role=role, **action)
    if not answer.get("ok"):
        raise ManorError(answer.get("error") or "the cluster's scheduler does not support this")


def _restart(context: Context) -> None:
    role, daemon = context.project.service(context.options.name)
    agent = context.agent
    _send(agent, role, action="restart", daemon=daemon)
    shown = None
    while update := (found := retrying(lambda: agent.get("/v1/roles"))[role]).get("update"):
        if update["direction"] == "backward" or update["paused"]:
            raise ManorError(f"the restart was stopped: {update.get('reason') or 'by an operator'}")
        if update["waits_for"] not in (None, shown):
            print(f"waiting for {(shown := update['waits_for'])}", file=sys.stderr)
        time.sleep(POLL_S)
    if found.get("restart_error"):
        raise ManorError(f"the restart was rolled back: {found['restart_error']}")
    print(f"{role}/{daemon} is restarted")


def _remove(context: Context) -> None:
    agent, role = context.agent, context.options.name
    _send(agent, role, action="remove")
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


restart = Command(
    "restart",
    "Replace the instances of a service with new ones, in its usual update order.",
    _restart,
    lambda parser: parser.add_argument("name", metavar="SERVICE", help="a service of this project, or PROJECT/SERVICE"),
    project=True,
)
remove = Command(
    "remove",
    "Stop all services and cron jobs of a project. Its volumes are kept, and `manor deploy` starts it again.",
    _remove,
    lambda parser: parser.add_argument("name", metavar="PROJECT", help="the name of the project, or role"),
)
