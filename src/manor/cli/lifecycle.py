"""`manor restart` and `manor remove`: send one action to the scheduler, and wait until it has taken effect."""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Callable, Sequence
from typing import Final

from manor.cli.clusters import act
from manor.cli.project import add_cluster_option, choose_cluster, resolve_service
from manor.config.errors import ManorError
from manor.delivery.retry import retrying
from manor.http.client import Client

POLL_S: Final = 0.5
STOP_WITHIN_S: Final = 300.0
INTERRUPTED: Final = 130


def restart(argv: Sequence[str] | None = None) -> int:
    """Replace the instances of a service with new ones, in its usual update order."""
    parser = argparse.ArgumentParser(prog="manor restart", description=restart.__doc__)
    parser.add_argument("name", metavar="SERVICE", help="a service of this project, or ROLE/SERVICE")
    return _main(parser, argv, _restart)


def remove(argv: Sequence[str] | None = None) -> int:
    """Stop all services and cron jobs of a project. Its volumes are kept, and `manor deploy` starts it again."""
    parser = argparse.ArgumentParser(prog="manor remove", description=remove.__doc__)
    parser.add_argument("name", metavar="PROJECT", help="the name of the project, or role")
    return _main(parser, argv, _remove)


def _main(parser: argparse.ArgumentParser, argv: Sequence[str] | None, run: Callable[[Client, str], None]) -> int:
    add_cluster_option(parser)
    options = parser.parse_args(argv)
    try:
        run(choose_cluster(options.cluster).any_agent(), options.name)
    except ManorError as error:
        print(f"{parser.prog}: {error}", file=sys.stderr)
        return error.exit_status
    except KeyboardInterrupt:
        return INTERRUPTED
    return 0


def _send(agent: Client, role: str, **action: str) -> None:
    answer = act(agent, role=role, **action)
    if not answer.get("ok"):
        raise ManorError(answer.get("error") or "the cluster's scheduler does not support this")


def _restart(agent: Client, service: str) -> None:
    role, daemon = resolve_service(service)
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


def _remove(agent: Client, role: str) -> None:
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
