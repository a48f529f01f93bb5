"""`manor run`: run a one-off command of a role's image on a node, over SSH."""

from __future__ import annotations

import argparse
import shlex
import subprocess
import sys
from typing import Final

from manor.cli.clusters import Cluster, Host
from manor.cli.runner import Command, Context, Parser
from manor.config.errors import ManorError

# Runs on the node. An older lithos_cmd rejects --tee.
_SCRIPT: Final = """
case "$(lithos_cmd --help)" in *--tee*) exec lithos_cmd --tee "$@";; esac
echo "manor run: this node's older version prints only interactive commands; for others use: manor logs $0/$2" >&2
exec lithos_cmd "$@"
"""


def _arguments(parser: Parser) -> None:
    parser.add_argument("role", metavar="ROLE", help="role whose current version to use")
    parser.add_argument("command", metavar="COMMAND", help="a command that the image declares with `kind: Command`")
    parser.add_argument("arguments", metavar="ARG", nargs=argparse.REMAINDER, help="arguments appended to the command")


def _run(context: Context) -> int:
    options, cluster = context.options, context.cluster
    host, sandbox = _host_with(cluster, options.role, options.command)
    words = shlex.join(["sh", "-c", _SCRIPT, options.role, sandbox, options.command, *options.arguments])
    terminal = "-t" if sys.stdin.isatty() and sys.stdout.isatty() else "-T"
    return subprocess.run(cluster.remote(host).command(words, terminal)).returncode


def _host_with(cluster: Cluster, role: str, command: str) -> tuple[Host, str]:
    """Find a node on which the command is scheduled, and the role's sandbox."""
    agent = cluster.any_agent()
    envelope = agent.get("/v1/schedule")
    schedule = envelope.get("schedule") or envelope.get("data") or {}
    known: set[str] = set()
    for host in cluster.file.hosts:
        name = host.name if host.address else agent.get("/v1/status")["hostname"]  # an unsaved cluster
        part = ((schedule.get("nodes") or {}).get(name) or {}).get("roles", {}).get(role) or {}
        commands = part.get("commands") or {}
        known |= commands.keys()
        if command in commands:
            return host, (schedule.get("roles") or {}).get(role, {}).get("sandbox") or role
    if role not in (schedule.get("roles") or {}):
        raise ManorError(f"unknown role `{role}`; the roles are {', '.join(schedule.get('roles') or {}) or 'none'}")
    raise ManorError(f"`{role}` has no command `{command}`; it has {', '.join(sorted(known)) or 'none'}")


run = Command(
    "run", "Run a command of a role's image on a node, print its output and exit with its status.", _run, _arguments
)
