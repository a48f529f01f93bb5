"""Apply command-line flags to a launch plan, bind its listening socket and run it."""

from __future__ import annotations

import os
import shlex
import socket
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING

from manor.host.container.launch import LaunchFailed
from manor.vagga.errors import PreparationError, SetupError
from manor.vagga.project.config import Command
from manor.vagga.redaction import redact_urls
from manor.vagga.run.arguments import Call
from manor.vagga.run.planner import Planner
from manor.vagga.session import Flags, Session
from manor.vagga.warm_start import runner

if TYPE_CHECKING:
    from manor.vagga.warm_start.runner import CommandPlan


def plan_for(session: Session, call: Call) -> CommandPlan:
    """Plan a call, including its arguments and vagga's flags."""
    command = call.command
    assert isinstance(command, Command)
    plan = Planner(session.images, call.name, command).plan()
    plan["given"] = {**call.given, **plan["given"]}
    if command.pass_tcp_socket is not None:
        plan["socket"] = listen(command.pass_tcp_socket)
    apply_flags(plan, session.flags)
    return plan


def apply_flags(plan: CommandPlan, flags: Flags) -> None:
    """`-e`, `-E`, `--isolate-network`, `-v`."""
    given = {name: os.environ.get(name, "") for name in flags.use_env}
    for text in flags.assignments:
        name, has_value, value = text.partition("=")
        given.pop(name, None)
        if has_value:
            given[name] = value
        else:
            plan["removed"] = [*plan["removed"], name]
    plan["given"] = {**given, **plan["given"]}
    if "isolate_network" in flags:
        plan["container"]["namespaces"] = ("network",)
    if "verbose" in flags:
        print(redact_urls(_described(plan)), file=sys.stderr)


def listen(text: str) -> int:
    """`PORT`, `HOST:PORT`, `[V6]:PORT`, `*:PORT`: an inheritable socket that listens there."""
    host, _, port = text.strip().rpartition(":")
    host = {"": "127.0.0.1", "*": "0.0.0.0"}.get(host, host.strip("[]"))
    if not port.isdigit() or not 0 < int(port) <= 65535:
        raise PreparationError(
            f"pass-tcp-socket: `{text}` is not a valid address; write `PORT`, `HOST:PORT`, `[V6]:PORT` or `*:PORT`"
        )
    try:
        found = socket.getaddrinfo(host, int(port), type=socket.SOCK_STREAM)
        sock = socket.socket(found[0][0], socket.SOCK_STREAM)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.bind(found[0][4])
        sock.listen(128)
    except OSError as error:
        text = f"pass-tcp-socket: cannot listen on `{text}`: {error.strerror}; choose another address"
        raise PreparationError(text) from None
    sock.set_inheritable(True)
    return sock.detach()


def _described(plan: CommandPlan) -> str:
    """Describe the mounts for `-v`. Environment variables are left out, since they may be secret."""
    container = plan["container"]
    layers = {
        place: f"overlay of {', '.join(f'{base}/{beneath}' for base, beneath in sources)}"
        for place, _, sources in container.get("overlays", ())
    }
    lines = [f"vagga: {shlex.join(container['argv'])}, with"]
    for kind, source, place, _, _ in container["mounts"]:
        path = os.path.join(*source).rstrip("/") if isinstance(source, tuple) else ""
        lines.append(f"  {place}: {kind} {layers.get(source[0], path) if source else path}".rstrip())
    return "\n".join(lines)


def run_one(session: Session, plan: CommandPlan, words: Sequence[str] = ()) -> int:
    """Run a plan in this process."""
    try:
        return runner.run(plan, words, session.project.inner)
    except (LaunchFailed, OSError) as error:
        raise SetupError(runner.explain_launch_error(error, [plan])) from error
    finally:
        runner.unblock_signals()
