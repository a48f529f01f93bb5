"""Options and the table of subcommands. Start reading here."""

from __future__ import annotations

import argparse
import os
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from importlib import import_module
from pathlib import Path
from typing import Any, Final

from manor import VERSION
from manor.config.errors import ManorError
from manor.config.units import parse_duration
from manor.http.client import Client, NoConnection
from manor.ports import CANTAL_PORT, VERWALTER_PORT
from manor.trust.requests import sign_as_this_machine
from manor.verwalter.ctl.session import URL, Session, exit_status, read_token

WATCH_EVERY_S: Final = 2.0
CLEAR: Final = "\x1b[H\x1b[2J"
INTERRUPTED: Final = 130
OFFLINE_MODULES: Final = ("offline", "credentials")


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
        if options.module in OFFLINE_MODULES:
            options.cluster_name = None
        elif default_cluster is not None and not (options.url or options.cluster_name):
            options.cluster_name = default_cluster(VERWALTER_PORT)
        options.url = options.url or URL
        session = Session(_client(options, reach), options.json)
        function = getattr(import_module(f"manor.verwalter.ctl.{options.module}"), options.function)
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
    except BrokenPipeError:  # whoever reads our output has seen enough
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 0
    except KeyboardInterrupt:
        return INTERRUPTED


def _client(options: argparse.Namespace, reach: Callable[[str], Client] | None) -> Client:
    if reach is None or options.cluster_name is None:
        token = read_token(options.token_file)
        signer = sign_as_this_machine() if token is None and options.url == URL else None
        return Client(options.url, token, signer, answer_within_s=options.timeout, ca=options.ca)
    found = replace(reach(options.cluster_name), answer_within_s=options.timeout)
    return found if options.token_file is None else replace(found, token=read_token(options.token_file))


def _with_seconds(words: list[str]) -> list[str]:
    """`--watch` alone must not take the subcommand for its seconds."""
    return [f"--watch={WATCH_EVERY_S}" if word == "--watch" else word for word in words]


def _parser(*, names: bool) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="verwalter-ctl", description="Ask a verwalter, and tell it what to do.", allow_abbrev=False
    )
    add = parser.add_argument
    whom = parser.add_mutually_exclusive_group()
    whom.add_argument("--url", help=f"address of any node (default: the cluster of manor.yaml, else {URL})")
    if names:
        text = "a cluster that `manor setup` keeps, or USER@HOST of a node, by `ssh`"
        whom.add_argument("--cluster", dest="cluster_name", metavar="NAME", help=text)
    add("--token-file", type=Path, metavar="F", help="by default $VERWALTER_TOKEN, then ~/.config/manor/token")
    add("--ca", type=Path, metavar="FILE", help="who signed the certificates of the nodes, for https")
    add("--timeout", type=duration, default=30.0, metavar="DURATION", help="how long to wait for an answer; 30s")
    add("--json", action="store_true", help="the documents instead of tables")
    add("--watch", type=_seconds, metavar="SECONDS", help="print again and again (--watch or --watch=5)")
    add("--version", action="version", version=f"verwalter-ctl v{VERSION}")
    table = parser.add_subparsers(metavar="SUBCOMMAND", required=True)

    def sub(name: str, where: str, help: str, *positional: str, **options: dict[str, Any]) -> None:
        """One row: `module.function`, then arguments: `NAME`, `[NAME]` and `[NAME…]`, and options by their names."""
        module, _, function = where.partition(".")
        row = table.add_parser(name, help=help, description=help, allow_abbrev=False)
        row.set_defaults(module=module, function=function or name.replace("-", "_"))
        for word in positional:
            plain = word.strip("[]…").lower()
            count: dict[str, Any] = {"nargs": "*" if "…" in word else "?"} if word[0] == "[" else {}
            row.add_argument(plain, metavar=plain.upper(), **count)
        for option, about in options.items():
            row.add_argument(f"--{option.replace('_', '-')}" if len(option) > 1 else f"-{option}", **about)
        if names and "cluster" not in options:  # there too, as `manor` and `cantal` have it
            row.add_argument("--cluster", dest="cluster_name", default=argparse.SUPPRESS, help=argparse.SUPPRESS)

    node = {"metavar": "NODE", "help": "another node than the one asked"}
    directory = {"type": Path, "metavar": "DIR", "help": "another scheduler than the one in force"}
    sub("status", "queries", "a node in short: leader, schedule, roles, errors")
    sub("nodes", "queries", "all nodes, with what they report")
    sub("roles", "queries", "roles with their nodes, versions and troubles")
    sub("election", "queries", "the state of the election and its last changes")
    sub("failed", "queries", "what is wrong anywhere")
    sub("plan", "queries", "what the next round would change", scheduler=directory)
    sub("explain", "queries", "why each instance is where it is, or is not", "ROLE", node=node)
    sub("schedule", "queries", "print the schedule; `list`, `diff [A [B]]`, `restore HASH`", "[WHAT]", "[FROM]", "[TO]",
        role={"metavar": "R", "help": "only this role"}, node={"metavar": "N", "help": "only this node"})  # fmt: skip
    sub("history", "queries", "rounds: `list`, `show ID`, `replay ID`", "WHAT", "[ID]", scheduler=directory)
    sub("shadow", "queries", "schedulers that run beside: `list`, `diff NAME`", "WHAT", "[NAME]")
    sub("deployments", "queries", "when what was rendered, and what it printed", "[ROLE]",
        n={"type": int, "default": 20, "metavar": "LINES", "help": "how many; 20"},
        f={"action": "store_true", "help": "follow"}, node=node)  # fmt: skip
    sub("update", "actions", "`start VERSION`, `pause`, `resume`, `revert`, `proceed`, `force VERSION`", "ROLE", "WHAT",
        "[VERSION]")  # fmt: skip
    sub("scale", "actions", "set a number of instances, or `auto`", "ROLE", "DAEMON", "COUNT")
    sub("restart", "actions", "roll out the present version anew", "ROLE")
    sub("auto-update", "actions", "follow the newest version: `on` or `off`", "ROLE", "ON")
    sub("run", "actions", "run a command of a role once", "ROLE", "COMMAND", "[ARGS…]", node=node)
    sub("node", "actions", "`drain`, `maintenance`, `active` or `forget` a node", "NAME", "WHAT",
        deadline={"type": duration, "metavar": "D", "help": "of draining; then everything leaves at once"},
        until={"type": duration, "metavar": "D", "help": "how long the maintenance lasts"})  # fmt: skip
    sub("action", "actions", "send any action: JSON or @FILE", "DOCUMENT")
    sub("rerender", "actions", "run the commands of roles again", "[ROLES…]",
        node={"metavar": "NODE", "help": "there only"})  # fmt: skip
    sub("forget-role", "actions", "what the role left behind on a node is taken care of", "ROLE", node=node)
    sub("resign", "actions", "have another node lead")
    sub("validate", "offline", "check a configuration directory", "[DIRECTORY]")
    sub("run-scheduler", "offline", "run a scheduler once, print its schedule and log", "DIRECTORY",
        input={"type": Path, "required": True, "metavar": "FILE", "help": "as `history show` gives it"})  # fmt: skip
    sub("simulate", "offline", "`election`, or `policy DIR --cluster FILE`", "WHAT", "[DIRECTORY]",
        nodes={"type": int, "default": 5, "metavar": "N"}, seed={"type": int, "default": 1, "metavar": "S"},
        minutes={"type": float, "default": 10.0, "metavar": "M", "help": "of virtual time; 10"},
        scenario={"type": Path, "metavar": "FILE", "help": "what happens to an election"},
        cluster={"type": Path, "metavar": "FILE", "help": "what happens to a policy"})  # fmt: skip
    sub("token", "credentials", "`create NAME --role R`, `list`, `revoke NAME`", "WHAT", "[NAME]",
        role={"choices": ("viewer", "operator", "deployer", "admin")},
        ttl={"type": duration, "metavar": "D", "help": "how long it is good, such as 30d; for ever"},
        roles_allowed={"action": "append", "default": [], "metavar": "PATTERN", "help": "of an operator"},
        file={"type": Path, "metavar": "F", "help": "/etc/manor/tokens.yaml"})  # fmt: skip
    sub("key", "credentials", "`generate`: a new cluster key", "WHAT",
        file={"type": Path, "metavar": "F", "help": "append it there instead of printing it"})  # fmt: skip
    sub("fake-cantal", "offline", "answer as cantal would, for tests",
        peers={"nargs": "+", "default": [], "metavar": "NAME[@IP]"}, count={"type": int, "default": 0, "metavar": "N"},
        port={"type": int, "default": CANTAL_PORT, "metavar": "N"},
        state={"type": Path, "metavar": "FILE", "help": "names to states, queries to answers"})  # fmt: skip
    return parser


def _checked(parse: Callable[[str], float]) -> Callable[[str], float]:
    def checked(text: str) -> float:
        try:
            return parse(text)
        except ValueError as error:
            raise argparse.ArgumentTypeError(str(error)) from error

    return checked


duration = _checked(parse_duration)


def _seconds(text: str) -> float:
    try:
        seconds = float(text)
    except ValueError:
        seconds = 0.0
    if not 0.1 <= seconds <= 86_400:
        raise argparse.ArgumentTypeError(f"`{text}`: seconds from 0.1 to 86400 would be right")
    return seconds
