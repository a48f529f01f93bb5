"""Entry point of `verwalter-ctl`: global options and the table of subcommands."""

from __future__ import annotations

import argparse
import os
import sys
import time
from collections.abc import Callable, Sequence
from importlib import import_module
from pathlib import Path
from typing import Any, Final

from msgspec.structs import replace

from manor import VERSION
from manor.cli.verwalter_ctl.session import Session, exit_status
from manor.config.errors import ManorError
from manor.config.ports import VERWALTER_PORT
from manor.deploy.client.options import URL, duration, read_token
from manor.http.client import ACTION_WITHIN_S, ANSWER_WITHIN_S, Client, NoConnection
from manor.http.trust.requests import sign_as_this_machine

WATCH_EVERY_S: Final = 2.0
CLEAR: Final = "\x1b[H\x1b[2J"
INTERRUPTED: Final = 130
OFFLINE_MODULES: Final = ("offline", "credentials")
ARGUMENTS: Final = {  # help of positional arguments
    "args": "arguments for the command",
    "command": "a command of the role",
    "count": "number of instances, or `auto` for what roles.yaml declares",
    "daemon": "a daemon of the role",
    "directory": "directory to read",
    "document": "the action as JSON, or @FILE",
    "from": "a schedule: hash prefix, `prev`, `now` or `shadow:NAME`",
    "id": "a round from `history list`, or `last`",
    "name": "name of the node, token or shadow scheduler",
    "on": "`on` or `off`",
    "role": "name of a role",
    "roles": "roles to render (default: all)",
    "to": "schedule to compare with (default: `now`)",
    "version": "a version of the role",
    "what": "one of the operations above",
}


def main(
    argv: Sequence[str] | None = None,
    reach: Callable[[str], Client] | None = None,
    default_cluster: Callable[[int], str | None] | None = None,
) -> int:
    """Run one subcommand and return the exit status.

    Args:
        reach: connects to a node of the named cluster.
        default_cluster: given the local daemon's port, names the cluster to use instead of that daemon, if any.
    """
    options = _parser(names=reach is not None).parse_args(_with_seconds(list(sys.argv[1:] if argv is None else argv)))
    try:
        target = _target_options(options)
        if options.module in OFFLINE_MODULES:
            options.cluster_name = None
        elif default_cluster is not None and not (options.url or options.cluster_name):
            options.cluster_name = default_cluster(VERWALTER_PORT)
        options.url = options.url or URL
        session = Session(_client(options, reach), options.json, target)
        function = getattr(import_module(f"manor.cli.verwalter_ctl.{options.module}"), options.function)
        while True:
            if options.watch is not None and sys.stdout.isatty():
                print(CLEAR, end="")
            function(session, options)
            if options.watch is None:
                return 0
            sys.stdout.flush()
            time.sleep(options.watch)
    except ManorError as error:
        advice = "; is `verwalter` running there?" if isinstance(error, NoConnection) else ""
        for line in f"{error}{advice}".strip().splitlines():
            print(f"verwalter-ctl: {line}", file=sys.stderr)
        return exit_status(error)
    except BrokenPipeError:  # as in `| head`
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 0
    except KeyboardInterrupt:
        return INTERRUPTED


def _target_options(options: argparse.Namespace) -> tuple[str, ...]:
    flags = {"--url": "url", "--cluster": "cluster_name", "--token-file": "token_file", "--ca": "ca"}
    given = {flag: getattr(options, name, None) for flag, name in flags.items()}
    return tuple(word for flag, value in given.items() if value is not None for word in (flag, str(value)))


def _client(options: argparse.Namespace, reach: Callable[[str], Client] | None) -> Client:
    within_s = ANSWER_WITHIN_S if options.timeout is None else options.timeout
    action_within_s = ACTION_WITHIN_S if options.timeout is None else options.timeout
    if reach is None or options.cluster_name is None:
        token = read_token(options.token_file)
        signer = sign_as_this_machine() if token is None and options.url == URL else None
        return Client(
            options.url, token, signer, answer_within_s=within_s, ca=options.ca, action_within_s=action_within_s
        )
    found = replace(reach(options.cluster_name), answer_within_s=within_s, action_within_s=action_within_s)
    return found if options.token_file is None else replace(found, token=read_token(options.token_file))


def _with_seconds(words: list[str]) -> list[str]:
    """Give a bare `--watch` its default interval, so that it does not take the subcommand as its value."""
    return [f"--watch={WATCH_EVERY_S}" if word == "--watch" else word for word in words]


def _parser(*, names: bool) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="verwalter-ctl", description="Inspect and control a verwalter cluster.", allow_abbrev=False
    )
    add = parser.add_argument
    target = parser.add_mutually_exclusive_group()
    target.add_argument("--url", help=f"address of any node (default: the cluster of manor.yaml, else {URL})")
    if names:
        text = "connect over SSH to this cluster, or to the node USER@HOST"
        target.add_argument("--cluster", dest="cluster_name", metavar="NAME", help=text)
    add("--token-file", type=Path, metavar="F", help="API token (default: $MANOR_TOKEN, ~/.config/manor/token)")
    add("--ca", type=Path, metavar="FILE", help="CA certificate to trust for https")
    add("--timeout", type=duration, metavar="DURATION", help="request timeout (default: 30s, and 160s for an action)")
    add("--json", action="store_true", help="print JSON instead of tables")
    add("--watch", type=_seconds, metavar="SECONDS", help="repeat every 2 s, or as in --watch=5")
    add("--version", action="version", version=f"verwalter-ctl v{VERSION}")
    table = parser.add_subparsers(metavar="SUBCOMMAND", required=True)

    def sub(name: str, where: str, help: str, *positional: str, **options: dict[str, Any]) -> None:
        """Add a subcommand, implemented in the module `where`. Positionals are `NAME`, `[NAME]` or `[NAME…]`."""
        module, _, function = where.partition(".")
        row = table.add_parser(name, help=help, description=help, allow_abbrev=False)
        row.set_defaults(module=module, function=function or name.replace("-", "_"))
        for word in positional:
            plain = word.strip("[]…").lower()
            count: dict[str, Any] = {"nargs": "*" if "…" in word else "?"} if word[0] == "[" else {}
            row.add_argument(plain, metavar=plain.upper(), help=ARGUMENTS[plain], **count)
        for option, about in options.items():
            row.add_argument(f"--{option.replace('_', '-')}" if len(option) > 1 else f"-{option}", **about)
        if names and "cluster" not in options:  # also after the subcommand, as in `manor` and `cantal`
            row.add_argument("--cluster", dest="cluster_name", default=argparse.SUPPRESS, help=argparse.SUPPRESS)

    def option(metavar: str, help: str, type: Callable[[str], Any] = str, **more: Any) -> dict[str, Any]:
        return {"metavar": metavar, "help": help, "type": type, **more}

    on_node = option("NODE", "act on this node")
    only_node, only_role = option("NODE", "show only this node"), option("ROLE", "show only this role")
    scheduler = option("DIR", "run this local scheduler instead of the active one", Path)
    # fmt: off
    sub("status", "queries", "show one node's leader, schedule, roles and errors")
    sub("nodes", "queries", "list nodes with their states")
    sub("roles", "queries", "list roles with their versions, nodes and problems")
    sub("election", "queries", "show the state of the leader election and its recent changes")
    sub("failed", "queries", "list the cluster's problems")
    sub("plan", "queries", "show what the next round would change", scheduler=scheduler)
    sub("explain", "queries", "show why instances are placed where they are, or not at all", "ROLE", node=only_node)
    sub("schedule", "queries", "print the schedule, or `list`, `diff [FROM [TO]]`, `restore HASH`",
        "[WHAT]", "[FROM]", "[TO]", role=only_role, node=only_node)
    sub("history", "queries", "inspect scheduling rounds: `list`, `show ID`, `replay ID`", "WHAT", "[ID]",
        scheduler=scheduler, role=only_role, node=only_node,
        since=option("DURATION", "list only rounds newer than this, such as 2h", duration),
        until=option("DURATION", "list only rounds older than this", duration))
    sub("shadow", "queries", "inspect shadow schedulers: `list`, `diff NAME`", "WHAT", "[NAME]")
    sub("deployments", "queries", "list a node's renderings; for a role, with the last output", "[ROLE]",
        n=option("LINES", "number of entries (default: 20)", int, default=20),
        f={"action": "store_true", "help": "keep printing new entries"},
        node=option("NODE", "node to query (default: the one connected to)"))
    sub("update", "actions",
        "control a rollout: `start VERSION`, `pause`, `resume`, `proceed`, `revert`, `rollback`, `force VERSION`",
        "ROLE", "WHAT", "[VERSION]",
        strict={"action": "store_true", "help": "refuse a hazard without asking, also on a terminal"},
        yes={"action": "store_true", "help": "accept that a service would not find its data"})
    sub("scale", "actions", "set the number of instances", "ROLE", "DAEMON", "COUNT")
    sub("restart", "actions", "do a rolling restart of a role", "ROLE")
    sub("auto-update", "actions", "set whether a role follows its newest version", "ROLE", "ON")
    sub("run", "actions", "run a command of a role once, as a job", "ROLE", "COMMAND", "[ARGS…]", node=on_node)
    sub("node", "actions", "change a node's mode: `drain`, `maintenance`, `active`, `forget`", "NAME", "WHAT",
        deadline=option("DURATION", "with `drain`: stop the remaining instances after this time", duration),
        until=option("DURATION", "with `maintenance`: activate the node after this time", duration))
    sub("action", "actions", "send any action to the scheduler", "DOCUMENT")
    sub("rerender", "actions", "render roles and run their commands again", "[ROLES…]", node=on_node)
    sub("forget-role", "actions", "forget an orphaned role after cleaning up what it left", "ROLE", node=on_node)
    sub("resign", "actions", "make the leader step down")
    sub("validate", "offline", "check a configuration directory (default: /etc/verwalter)", "[DIRECTORY]")
    sub("run-scheduler", "offline", "run a scheduler once and print its schedule and log", "DIRECTORY",
        input=option("FILE", "the scheduler's input, as `history show` prints it", Path, required=True))
    sub("simulate", "offline", "run a scheduler on simulated nodes: `policy DIR --cluster FILE`", "WHAT", "DIRECTORY",
        seed=option("N", "random seed (default: 1)", int, default=1),
        minutes=option("N", "simulated time (default: 10)", float, default=10.0),
        cluster=option("FILE", "nodes, releases and events to run a policy on", Path))
    sub("token", "credentials", "manage API tokens: `create NAME --role R`, `list`, `revoke NAME`", "WHAT", "[NAME]",
        role={"choices": ("viewer", "operator", "deployer", "admin"), "help": "permissions of the new token"},
        ttl=option("DURATION", "expire after this time, such as 30d (default: never)", duration),
        roles_allowed=option("PATTERN", "allow actions only on these roles; repeatable", action="append", default=[]),
        file=option("FILE", "tokens file (default: /etc/manor/tokens.yaml)", Path))
    sub("key", "credentials", "`generate` a cluster key", "WHAT",
        file=option("FILE", "append the key to this file instead of printing it", Path))
    # fmt: on
    return parser


def _seconds(text: str) -> float:
    try:
        seconds = float(text)
    except ValueError:
        seconds = 0.0
    if not 0.1 <= seconds <= 86_400:
        raise argparse.ArgumentTypeError(f"`{text}`: expected 0.1 to 86400 seconds")
    return seconds
