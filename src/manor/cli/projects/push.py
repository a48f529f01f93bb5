"""`manor push`: the command line for image uploads, which `manor.deploy.client.push` performs."""

from __future__ import annotations

import argparse
import posixpath
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from msgspec import structs

from manor.cli.project import choose_cluster
from manor.cli.runner import Command, Context, Parser
from manor.config.units import parse_duration, parse_size
from manor.deploy.client.connection import Connection
from manor.deploy.client.options import URL, read_token
from manor.deploy.client.push import Options, push
from manor.deploy.deployment.execute.upload import COMMIT_WITHIN_S, open_upload_channel
from manor.deploy.deployment.file_times import image_times
from manor.deploy.deployment.findings import Review
from manor.deploy.deployment.options import ChangeOptions
from manor.deploy.provision.clusters import NoCluster
from manor.http.client import Client
from manor.image_delivery.private_files import check_private_files
from manor.image_delivery.rsync import RsyncTransport
from manor.image_delivery.source import find_source, shared_layers

EPILOG: Final = """exit status: 0 delivered; 1 some nodes failed; 2 usage; 3 no connection; 5 not authorised;
7 the image is malformed; 8 the name exists with other contents"""


def _run(context: Context) -> int:
    agent, transport = _way(context.options)
    Connection(agent).check_protocol()
    options = _options(context.options, transport)
    source = find_source(options.image)
    review = Review.of(ChangeOptions.of(context.options), context.display.say)
    review.report(check_private_files(source.root, str(options.image)))
    review.confirm()
    for layer, root in shared_layers(source.root).items():
        name = posixpath.join(posixpath.dirname(options.name or ""), layer)
        below = replace(options, image=root, name=name, metadata=None, times=image_times(root, {}))
        if status := push(below, agent, context.display):
            return status
    return push(options, agent, context.display)


def _arguments(parser: Parser) -> None:
    add = parser.add_argument
    add("image", metavar="IMAGE", type=Path, help="a directory, or `.vagga/NAME`")
    add("--sandbox", required=True, metavar="S", help="lithos sandbox that receives the image")
    add("--name", metavar="N", help="image name on the nodes (default for a vagga image: NAME.ID)")
    add("--nodes", metavar="HOST,...", type=_words, default=(), help="target nodes (default: all with the sandbox)")
    add("--role", metavar="R", help="role to publish the release for")
    add("--version", metavar="V", help="version of the release")
    add("--metadata", metavar="FILE", type=Path, help="release file to publish; needs --role and --version")
    add("--url", metavar="URL", help="API address of any node, instead of a saved cluster")
    add(
        "--token-file",
        metavar="F",
        type=Path,
        help="file with a deployer token (default: the saved cluster's, else ~/.config/manor/token)",
    )
    add("--wait", choices=("all", "majority", "none"), default="all", help="nodes to wait for (default: %(default)s)")
    add("--timeout", metavar="D", type=_checked(parse_duration), default=1800.0, help="overall timeout (default: 30m)")
    add("--ssh", metavar="HOST", help="with --url: ssh destination of that node (default: its address)")
    add("--ssh-user", metavar="USER", help="with --url: user to log in as (default: from the ssh config)")
    add("--ssh-option", metavar="OPTION", action="append", default=[], help="with --url: an ssh -o option; repeatable")
    add("--rsh", metavar="COMMAND", default="ssh", help="with --url: rsync's remote shell (default: %(default)s)")
    add("--direct", action="store_true", help="upload to every node, instead of letting nodes copy from each other")
    add("--limit", metavar="RATE", type=_checked(parse_size), help="bandwidth limit in bytes per second, such as 10Mi")
    add("-y", "--yes", action="store_true", help="accept that a native image's private files become readable")
    add("--dry-run", action="store_true", help="only show what would be delivered where")


def _way(arguments: argparse.Namespace) -> tuple[Client, RsyncTransport]:
    if arguments.url is None:
        try:
            agent, transport = open_upload_channel(choose_cluster(arguments.cluster), arguments.limit)
        except NoCluster:
            if arguments.cluster is not None:
                raise
        else:
            if arguments.token_file is not None:
                agent = structs.replace(agent, token=read_token(arguments.token_file))
            return agent, transport
    agent = Client(arguments.url or URL, read_token(arguments.token_file), answer_within_s=COMMIT_WITHIN_S)
    return agent, RsyncTransport(
        host=arguments.ssh,
        user=arguments.ssh_user,
        rsh=arguments.rsh,
        options=tuple(arguments.ssh_option),
        bytes_per_second=arguments.limit,
    )


def _options(arguments: argparse.Namespace, way: RsyncTransport) -> Options:
    names = ("image", "sandbox", "name", "nodes", "role", "version", "metadata", "wait", "direct", "dry_run")
    return Options(way=way, timeout_s=arguments.timeout, **{name: getattr(arguments, name) for name in names})


def _words(text: str) -> tuple[str, ...]:
    words = tuple(word.strip() for word in text.split(","))
    if not all(words):
        raise argparse.ArgumentTypeError(f"invalid node list `{text}`; expected `HOST,HOST`")
    return words


def _checked(parse: Callable[[str], Any]) -> Callable[[str], Any]:
    def checked(text: str) -> Any:
        try:
            return parse(text)
        except ValueError as error:
            raise argparse.ArgumentTypeError(str(error)) from error

    return checked


main = Command(
    "push",
    "Upload an image to the nodes.",
    _run,
    _arguments,
    json="print progress as one JSON object per line",
    interrupted="run the same command to resume",
    epilog=EPILOG,
)
