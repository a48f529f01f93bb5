"""What `manor exec`, `run`, `cp`, `kill` and `top` share: their options, and calling lithos on nodes over SSH."""

from __future__ import annotations

import argparse
import os
import shlex
import sys
from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor

from manor.cli.runner import Context, Parser
from manor.config.errors import ManorError
from manor.deploy.client.wait import Waiting, announce_if_slow
from manor.deploy.provision.clusters import Host
from manor.deploy.provision.new_members import learn_logins
from manor.deploy.provision.remote import CONNECTIONS_AT_ONCE
from manor.model.responses import NodeInfo, Status


def add_process_options(parser: Parser) -> None:
    add = parser.add_argument
    add("-e", "--env", metavar="NAME[=VALUE]", action="append", default=[], help="set a variable; repeatable")
    add("-u", "--user", metavar="USER[:GROUP]", help="run as this user of the container")
    add("-w", "--workdir", metavar="DIR", help="run in this directory")
    add("-T", "--no-TTY", "--no-tty", dest="no_tty", action="store_true", help="do not allocate a terminal")
    add("-i", "--interactive", action="store_true", help="no effect: standard input is connected by default")
    add("--interactive=false", dest="no_input", action="store_true", help="do not read standard input; implies -T")
    add("--interactive=true", dest="interactive", action="store_true", help=argparse.SUPPRESS)
    add("-t", "--tty", action="store_true", help="no effect: on a terminal, the program gets one")


def apply_input_option(options: argparse.Namespace) -> None:
    """With `--interactive=false`, replace standard input with /dev/null, so that no ssh reads the caller's script."""
    if options.no_input:
        with open(os.devnull) as empty:
            os.dup2(empty.fileno(), 0)


def add_instance_options(parser: Parser) -> None:
    add = parser.add_argument
    add("--node", metavar="NAME", help="use an instance on this node (default: a node with a ready one)")
    add("--index", type=int, metavar="N", help="use instance N on that node (default: the first running)")


def process_flags(options: argparse.Namespace) -> list[str]:
    """Return the options of lithos_cmd for `-e`, `-u` and `-w`.

    `-e NAME` passes on this machine's value, if there is one.
    """
    variables = [
        text if "=" in text else f"{text}={os.environ[text]}"
        for text in options.env
        if "=" in text or text in os.environ
    ]
    flags = [f"--env={text}" for text in variables]
    return flags + [f"--{name}={value}" for name in ("user", "workdir") if (value := getattr(options, name))]


def reachable_hosts(context: Context) -> dict[str, Host]:
    """Return the hosts by node name. The one host of an unsaved cluster has no address, and only its ssh name."""
    learn_logins(context.cluster, lambda: context.agent.get("/v1/nodes?brief=1", dict[str, NodeInfo]))
    return {
        host.name if host.address else context.agent.get("/v1/status", Status).hostname: host
        for host in context.cluster.file.hosts
    }


def run_on_nodes(context: Context, script: str, arguments: Mapping[str, Sequence[str]]) -> dict[str, str]:
    """Run a shell script on each node with that node's arguments, and return the outputs. Raises ManorError."""
    hosts = reachable_hosts(context)
    for node in (node for node in arguments if node not in hosts):
        raise ManorError(f"no SSH login is known for `{node}`; add the nodes with `manor setup HOST...`")
    with announce_if_slow(Waiting("SSH", arguments), context.note), ThreadPoolExecutor(CONNECTIONS_AT_ONCE) as pool:
        outputs = pool.map(lambda node: context.cluster.remote(hosts[node]).run(script, *arguments[node]), arguments)
        return dict(zip(arguments, outputs, strict=True))


def require_root(context: Context, nodes: Collection[str]) -> None:
    """Raise ManorError unless scripts can run on these nodes. A command checks that before its first change."""
    if not nodes:
        return
    try:
        run_on_nodes(context, "true", dict.fromkeys(nodes, ()))
    except ManorError as error:
        raise ManorError(f"nothing was changed: {error}") from error


def script_command(context: Context, host: Host, script: str, words: Sequence[str], *, terminal: bool) -> list[str]:
    """Return the local command that runs a shell script on a node, with `words` as $0, $1 and so on."""
    has_terminal = terminal and sys.stdin.isatty() and sys.stdout.isatty()
    return context.cluster.remote(host).command(
        shlex.join(["sh", "-c", script, *words]), "-t" if has_terminal else "-T"
    )
