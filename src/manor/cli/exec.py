"""`manor exec`: run a shell or another program in a running instance, over SSH."""

from __future__ import annotations

import argparse
import shlex
import subprocess
import sys
from collections.abc import Collection, Mapping
from typing import Any, Final

from manor.cli.runner import Command, Context, Parser
from manor.config.errors import ManorError
from manor.verwalter.schedule import count_of, entries, found_at

SHELL: Final = ("sh", "-c", "command -v bash >/dev/null && exec bash; exec sh")

# Runs on the node, with the candidate instances in $0. Only the node knows which of them is running right now.
_SCRIPT: Final = """
for name in $0; do
    lithos_ps --pid "$name" >/dev/null 2>&1 && exec lithos_cmd --in "$name" "$@"
done
echo "manor exec: not running on this node: $0; see manor status" >&2
exit 1
"""


def _arguments(parser: Parser) -> None:
    parser.add_argument("service", metavar="SERVICE", help="a service of this project, or PROJECT/SERVICE")
    parser.add_argument(
        "words", metavar="PROGRAM", nargs=argparse.REMAINDER, help="program and arguments (default: a shell)"
    )
    parser.add_argument(
        "--node", metavar="NAME", help="use an instance on this node (default: a node with a ready one)"
    )
    parser.add_argument(
        "--index", type=int, metavar="N", help="use instance N on that node (default: the first running)"
    )


def _run(context: Context) -> int:
    options = context.options
    if options.words and options.words[0].startswith("-"):
        context.usage_error(f"options such as {options.words[0]} go before the service's name")
    cluster, agent = context.cluster, context.agent
    envelope = agent.get("/v1/schedule")
    schedule = envelope.get("schedule") or envelope.get("data") or {}
    # The one host of an unsaved cluster has no address, and is known by its ssh name only.
    hosts = {one.name if one.address else agent.get("/v1/status")["hostname"]: one for one in cluster.file.hosts}
    reachable = [name for name in hosts if options.node in (None, name)]
    node, instances = choose_instances(
        schedule, *context.project.service(options.service, schedule), reachable, options.index
    )
    words = shlex.join(["sh", "-c", _SCRIPT, " ".join(instances), *(options.words or SHELL)])
    command = cluster.remote(hosts[node]).command(words, "-t" if sys.stdin.isatty() and sys.stdout.isatty() else "-T")
    return subprocess.run(command).returncode


def choose_instances(
    schedule: Mapping[str, Any], role: str, daemon: str, nodes: Collection[str], index: int | None
) -> tuple[str, list[str]]:
    """Pick one of `nodes`, preferably with a ready instance. Returns it and the service's instance names there."""
    sandbox = found_at(schedule, "roles", role, "sandbox") or role
    placed: dict[str, list[str]] = {}
    for own_role, node, name, entry in entries(schedule):
        if (own_role, entry.get("daemon") or name) == (role, daemon):
            for number in range(count_of(entry)):
                if index in (None, number):
                    placed.setdefault(node, []).append(f"{sandbox}/{name}.{number}")
    if not placed:
        raise ManorError(f"`{role}/{daemon}` has no instance{'' if index is None else f' {index}'}; see `manor status`")
    endpoints = schedule.get("instances", {}).get(role, {}).get(daemon, ())
    ready = {one.get("node") for one in endpoints if one.get("ready")}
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
