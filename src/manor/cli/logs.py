"""`manor logs`: show the output of a role's instances from all nodes."""

from __future__ import annotations

import argparse
import contextlib
import os
import re
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final
from urllib.parse import quote, urlencode

import msgspec

from manor.cli.project import add_cluster_option, choose_cluster
from manor.cli.tunnel import tunnel
from manor.config.errors import ManorError
from manor.config.units import parse_duration
from manor.http.client import Client, NoAnswer, NoConnection, Refused
from manor.kernel.threads import preload_msgspec_types

NODES_AT_ONCE: Final = 16
LOOK_EVERY_S: Final = 0.5
COLOURS: Final = (36, 33, 35, 32, 34, 96, 93, 95, 92, 94)
ESCAPES: Final = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")


class Line(msgspec.Struct, frozen=True):
    """One line of output, as a node tells it."""

    at: int  # ms since 1970
    instance: str
    text: str

    @property
    def shown(self) -> str:
        """It cannot write to the terminal."""
        return ESCAPES.sub("�", self.text)


class Part(msgspec.Struct, frozen=True):
    """What a node has for now, and how to ask for more."""

    lines: list[Line]
    next: str


def read_output(agent: Client, role: str, node: str, **question: object) -> Part:
    """What the role's processes wrote on a node. question: `last`, `after`, `since`, `process`."""
    path = f"/v1/logs/output/{quote(role, safe='')}?{urlencode({'node': node, **question})}"
    part: Part = agent.get(path, Part)
    return part


def logs(argv: Sequence[str] | None = None) -> int:
    """What the processes of a role wrote, from all nodes, by time."""
    parser = argparse.ArgumentParser(prog="manor logs", description=logs.__doc__)
    add = parser.add_argument
    add("role", metavar="ROLE[/PROCESS]")
    add("-f", "--follow", action="store_true", help="go on with what comes")
    add("-n", "--lines", metavar="N", type=int, default=100, help="of each node (default: %(default)s)")
    add("--since", metavar="AGE", type=parse_duration, help="such as 10m")
    add("--node", metavar="NAME", help="of this node only")
    add("--grep", metavar="TEXT", help="only lines with this text")
    add("--json", action="store_true", help="one JSON object a line")
    add_cluster_option(parser)
    options = parser.parse_args(argv)
    try:
        cluster = choose_cluster(options.cluster)
        preload_msgspec_types()
        with contextlib.ExitStack() as way:
            agent = way.enter_context(tunnel(cluster))

            def again() -> Client:
                way.close()
                cluster.another_agent()
                return way.enter_context(tunnel(cluster))

            known = sorted(agent.get("/v1/nodes"))
            nodes = [name for name in known if options.node in (None, name)]
            if not nodes:
                raise ManorError(f"there is no node `{options.node}`; there are {', '.join(known)}")
            for node, line in _lines(agent, nodes, options, again):
                if options.grep is None or options.grep in line.text:
                    _print_line(node, line, as_json=options.json)
    except ManorError as error:
        print(f"manor logs: {error}", file=sys.stderr)
        return error.exit_status
    except KeyboardInterrupt:
        return 130
    except BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
    return 0


def _lines(
    agent: Client, nodes: Sequence[str], options: argparse.Namespace, again: Callable[[], Client]
) -> Iterator[tuple[str, Line]]:
    """By time within each look; a node that does not answer is named once and asked again.

    again: another way into the cluster, when the node in between is gone.
    """
    role, _, process = options.role.partition("/")
    wanted: dict[str, object] = {"process": process} if process else {}
    if options.since is not None:
        wanted["since"] = int((time.time() - options.since) * 1000)
    after: dict[str, str] = {}
    silent: set[str] = set()
    lost: set[str] = set()  # could not even be asked

    def look(node: str) -> list[tuple[str, Line]]:
        place = {"after": after[node]} if node in after else {"last": options.lines}
        try:
            part = read_output(agent, role, node, **wanted, **place)
        except (NoConnection, Refused) as error:
            if node not in silent:
                silent.add(node)
                print(f"manor logs: {node}: {error}", file=sys.stderr)
            if isinstance(error, NoConnection) and not isinstance(error, NoAnswer):
                lost.add(node)
            return []
        silent.discard(node)
        after[node] = part.next
        return [(node, line) for line in part.lines]

    with ThreadPoolExecutor(NODES_AT_ONCE) as pool:
        while True:
            found = [one for lines in pool.map(look, nodes) for one in lines]
            yield from sorted(found, key=lambda one: one[1].at)
            if not options.follow:
                if len(silent) == len(nodes):
                    raise NoConnection(f"no node could say what `{role}` wrote")
                return
            if lost:
                agent = again()
                lost.clear()
            elif not found:
                time.sleep(LOOK_EVERY_S)


def _print_line(node: str, line: Line, *, as_json: bool) -> None:
    if as_json:
        document: dict[str, Any] = {"node": node, **msgspec.to_builtins(line)}
        print(msgspec.json.encode(document).decode(), flush=True)
        return
    prefix = f"{node} {line.instance}"
    if sys.stdout.isatty():
        prefix = f"\x1b[{COLOURS[sum(prefix.encode()) % len(COLOURS)]}m{prefix}\x1b[0m"
    print(f"{prefix} | {line.shown}", flush=True)
