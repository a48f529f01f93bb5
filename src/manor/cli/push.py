"""`manor push`: the command line of a delivery. What happens then is `manor.delivery.push`."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from manor.cli.clusters import Cluster, NoCluster
from manor.cli.project import choose_cluster
from manor.config.errors import ManorError
from manor.config.units import parse_duration, parse_size
from manor.delivery.progress import open_display
from manor.delivery.push import Options, push
from manor.delivery.rsync import Way
from manor.http.client import Client
from manor.verwalter.ctl.session import URL, read_token

INTERRUPTED: Final = 130
COMMIT_WITHIN_S: Final = 900.0  # a node reads a whole image again
EPILOG: Final = """exit status: 0 all wanted nodes have it; 1 some have not; 2 usage; 3 no connection; 5 not authorised;
7 the image is malformed; 8 the name exists with other contents"""


def main(argv: Sequence[str] | None = None) -> int:
    arguments = _parser().parse_args(argv)
    display = None
    try:
        agent, way = _way(arguments)
        display = open_display(as_json=arguments.json)
        return push(_options(arguments, way), agent, display)
    except ManorError as error:
        print(f"manor push: {error}", file=sys.stderr)
        return error.exit_status
    except KeyboardInterrupt:
        print("manor push: interrupted; the same command goes on where this one stopped", file=sys.stderr)
        return INTERRUPTED
    finally:
        if display is not None:
            display.close()


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="manor push", description="Deliver an image to nodes.", epilog=EPILOG)
    add = parser.add_argument
    add("image", metavar="IMAGE", type=Path, help="a directory, or `.vagga/NAME`")
    add("--sandbox", required=True, metavar="S", help="lithos sandbox whose image directory gets it")
    add("--name", metavar="N", help="name on the nodes (default: of a vagga image its NAME.ID)")
    add("--nodes", metavar="HOST,...", type=_words, default=(), help="who must have it (default: all with the sandbox)")
    add("--role", metavar="R", help="whose release it is")
    add("--version", metavar="V", help="the version that the metadata describes")
    add("--metadata", metavar="FILE", type=Path, help="delivered last; needs --role and --version")
    add("--cluster", metavar="NAME", help="(default: that of manor.yaml, else `default`, else this machine)")
    add("--url", metavar="URL", help="any node, instead of a cluster that is kept here")
    add("--token-file", metavar="F", type=Path, help="a token with the role deployer (default: ~/.config/manor/token)")
    add("--wait", choices=("all", "majority", "none"), default="all", help="when to return (default: %(default)s)")
    add("--timeout", metavar="D", type=_checked(parse_duration), default=1800.0, help="for everything (default: 30m)")
    add("--ssh", metavar="HOST", help="what ssh calls the node that is asked (default: its address)")
    add("--ssh-user", metavar="USER", help="(default: ssh's own)")
    add("--ssh-option", metavar="OPTION", action="append", default=[], help="as ssh's -o; may be repeated")
    add("--rsh", metavar="COMMAND", default="ssh", help="as rsync's -e (default: %(default)s)")
    add("--direct", action="store_true", help="send to every node from here")
    add("--limit", metavar="RATE", type=_checked(parse_size), help="bytes per second, such as 10Mi")
    add("--dry-run", action="store_true", help="only say what would be delivered where")
    add("--json", action="store_true", help="machine-readable progress, one object a line")
    return parser


def way_into(cluster: Cluster, bytes_per_second: int | None = None) -> tuple[Client, Way]:
    """The first node that answers, and how ssh reaches it."""
    agent = replace(cluster.any_agent(), answer_within_s=COMMIT_WITHIN_S)
    return agent, Way(host=agent.through, rsh=cluster.file.ssh, bytes_per_second=bytes_per_second)


def _way(arguments: argparse.Namespace) -> tuple[Client, Way]:
    if arguments.url is None:
        try:
            return way_into(choose_cluster(arguments.cluster), arguments.limit)
        except NoCluster:
            if arguments.cluster is not None:
                raise
    agent = Client(arguments.url or URL, read_token(arguments.token_file), answer_within_s=COMMIT_WITHIN_S)
    return agent, Way(
        host=arguments.ssh,
        user=arguments.ssh_user,
        rsh=arguments.rsh,
        options=tuple(arguments.ssh_option),
        bytes_per_second=arguments.limit,
    )


def _options(arguments: argparse.Namespace, way: Way) -> Options:
    names = ("image", "sandbox", "name", "nodes", "role", "version", "metadata", "wait", "direct", "dry_run")
    return Options(way=way, timeout_s=arguments.timeout, **{name: getattr(arguments, name) for name in names})


def _words(text: str) -> tuple[str, ...]:
    words = tuple(word.strip() for word in text.split(","))
    if not all(words):
        raise argparse.ArgumentTypeError(f"`{text}` names no nodes; `HOST,HOST` would be right")
    return words


def _checked(parse: Callable[[str], Any]) -> Callable[[str], Any]:
    def checked(text: str) -> Any:
        try:
            return parse(text)
        except ValueError as error:
            raise argparse.ArgumentTypeError(str(error)) from error

    return checked
