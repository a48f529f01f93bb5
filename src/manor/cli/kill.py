"""`manor kill`: stop services without a grace period, or send their main processes a signal."""

from __future__ import annotations

import argparse
import signal
import time
from collections.abc import Mapping, Sequence

from manor.cli.containers import run_on_nodes
from manor.cli.run_containers import select_runs, stop_runs
from manor.cli.runner import Command, Context, Parser
from manor.config.errors import ManorError
from manor.deployment.scaling import POLL_S, SETTLES_WITHIN_S
from manor.deployment.services import ClusterView, long_running
from manor.deployment.updates import send_action
from manor.shell import shell_script


def _parse_signal(text: str) -> signal.Signals:
    for number in signal.Signals:
        if text.upper().removeprefix("SIG") in (number.name.removeprefix("SIG"), str(number.value)):
            return number
    raise argparse.ArgumentTypeError(f"`{text}` is not a signal; use a name such as HUP, or its number")


def _arguments(parser: Parser) -> None:
    add = parser.add_argument
    add("names", metavar="SERVICE", nargs="*", help="services, jobs or one-off containers (default: all services)")
    text = "the signal, by name or number (default: KILL); with another, the service is not marked as stopped"
    add("-s", "--signal", type=_parse_signal, default=signal.SIGKILL, help=text)


def _run(context: Context) -> None:
    project, names = context.project.services(context.options.names)
    view, number = ClusterView.fetch(context.agent), context.options.signal
    runs, others = select_runs(view, project, names)
    names = [service.service for service in long_running(view, project, others)] if others or not names else []
    stop_runs(context, project, runs, number)
    if runs and not names:
        return
    if number == signal.SIGKILL:
        _kill(context, project, names)
        return
    instances = {name: view.reported_instances(project, name) for name in names}
    counts = {name: _send(context, number, by_node) for name, by_node in instances.items()}
    if not any(counts.values()):
        raise ManorError(f"no instance of {', '.join(names) or project} is running; see `manor ps`")
    for name, count in counts.items():
        print(f"{project}/{name}: sent {number.name} to {count} instance{'s' * (count != 1)}")


def _kill(context: Context, project: str, names: Sequence[str]) -> None:
    """As in Docker, a killed service stays stopped. A node restarts it until it has the new count, so repeat."""
    for name in names:
        send_action(context.agent, project, action="scale", daemon=name, count=0)
    left, deadline = list(names), time.monotonic() + SETTLES_WITHIN_S
    while left:
        view = ClusterView.fetch(context.agent)
        services = view.services(project)
        for name in list(left):
            if services[name].state == "stopped":
                print(f"{project}/{name}: killed", flush=True)
                left.remove(name)
            else:
                _send(context, signal.SIGKILL, view.reported_instances(project, name))
        if left and time.monotonic() > deadline:
            raise ManorError(f"{', '.join(left)} did not stop; see `manor status`")
        time.sleep(POLL_S if left else 0)


def _send(context: Context, number: int, instances: Mapping[str, Sequence[str]]) -> int:
    """Signal the instances, which are given by node. Returns how many were running."""
    outputs = run_on_nodes(
        context, shell_script("kill"), {node: [str(int(number)), *names] for node, names in instances.items()}
    )
    return sum(len(output.split()) for output in outputs.values())


main = Command(
    "kill",
    "Stop services at once, until `manor start`. With -s, send a signal to the main process of each instance.",
    _run,
    _arguments,
    project=True,
    interrupted="see `manor ps` for what has stopped",
    intermixed=True,
)
