"""`manor exec`: run a shell or another program in a running instance, over SSH."""

from __future__ import annotations

import argparse
import subprocess
from collections.abc import Callable, Collection, Sequence
from typing import Final

from manor.cli.runner import Command, Context, Parser
from manor.cli.services.containers import (
    REQUIRE_NEW_NODE,
    add_instance_options,
    add_process_options,
    apply_input_option,
    process_flags,
    reachable_hosts,
    script_command,
)
from manor.client.snapshot import fetch_schedule
from manor.config.errors import ManorError, NotFound
from manor.model.schedule_parts import Schedule
from manor.shell import shell_script

SHELL: Final = ("sh", "-c", "command -v bash >/dev/null && exec bash; exec sh")


def _arguments(parser: Parser) -> None:
    parser.add_argument("service", metavar="SERVICE", help="a service of this project, or PROJECT/SERVICE")
    parser.add_argument(
        "words", metavar="PROGRAM", nargs=argparse.REMAINDER, help="program and arguments (default: a shell)"
    )
    add_process_options(parser)
    add_instance_options(parser)


def _run(context: Context) -> int:
    options = context.options
    if options.words and options.words[0].startswith("-"):
        context.usage_error(f"options such as {options.words[0]} go before the service's name")
    apply_input_option(options)
    inside = instance_command(context, options.service, process_flags(options), terminal=not options.no_tty)
    return subprocess.run(inside(options.words or SHELL)).returncode


def instance_command(
    context: Context, service: str, flags: Sequence[str] = (), *, terminal: bool
) -> Callable[[Sequence[str]], list[str]]:
    """Choose an instance. Returns a function from a command in it to the local command that runs that."""
    options = context.options
    hosts = reachable_hosts(context)
    schedule = fetch_schedule(context.agent)
    reachable = [name for name in hosts if options.node in (None, name)]
    node, instances = choose_instances(schedule, *context.project.service(service, schedule), reachable, options.index)
    script = REQUIRE_NEW_NODE + shell_script("exec") if flags else shell_script("exec")
    return lambda words: script_command(
        context, hosts[node], script, [" ".join(instances), *flags, *words], terminal=terminal
    )


def choose_instances(
    schedule: Schedule, role: str, daemon: str, nodes: Collection[str], index: int | None
) -> tuple[str, list[str]]:
    """Pick one of `nodes`, preferably with a ready instance. Returns it and the service's instance names there."""
    sandbox = schedule.sandbox_of(role)
    placed: dict[str, list[str]] = {}
    for placement in schedule.placements:
        if (placement.role, placement.daemon) == (role, daemon):
            for number in range(placement.count):
                if index in (None, number):
                    placed.setdefault(placement.host, []).append(f"{sandbox}/{placement.process}.{number}")
    if not placed:
        raise NotFound(f"`{role}/{daemon}` has no instance{'' if index is None else f' {index}'}; see `manor status`")
    ready = schedule.ready_hosts(role, daemon)
    chosen = min((node for node in placed if node in nodes), key=lambda node: node not in ready, default=None)
    if chosen is None:
        raise ManorError(f"`{role}/{daemon}` runs on {', '.join(placed)}; name one with --node or --cluster USER@HOST")
    return chosen, placed[chosen]


main = Command(
    "exec",
    "Run a program in a running instance of a service, with its user and environment, and exit with its status.",
    _run,
    _arguments,
    project=True,
)
