"""`manor login`: use an existing cluster from this computer."""

from __future__ import annotations

from pathlib import Path

from msgspec.structs import replace

from manor.cli.access.token import token_name
from manor.cli.runner import Command, Context, Parser
from manor.deploy.client.options import read_token
from manor.deploy.provision import administration
from manor.deploy.provision.clusters import DEFAULT, Cluster


def _arguments(parser: Parser) -> None:
    add = parser.add_argument
    add("host", metavar="[USER@]HOST", help="any node of the cluster")
    add("--cluster", metavar="NAME", default=DEFAULT, help="the cluster's name on this computer (default: %(default)s)")
    token = parser.add_mutually_exclusive_group().add_argument
    token("--name", type=token_name, help="name of the admin token to create (default: USER@COMPUTER)")
    token("--token-file", metavar="FILE", type=Path, help="use this token instead; the login then needs no sudo")


def _run(context: Context) -> None:
    options = context.options
    cluster = replace(Cluster.open(options.cluster, create=True), prefers_saved_token=True)
    if options.token_file is not None:
        administration.log_in_with_token(cluster, options.host, read_token(options.token_file) or "")
    else:
        administration.log_in(cluster, options.host, options.name, context.warn)
    nodes = ", ".join(sorted(host.name for host in cluster.file.hosts))
    print(f"logged in to cluster {cluster.name} ({nodes}) as {(cluster.token or '').partition('.')[0]}")


main = Command(
    "login",
    "Use an existing cluster from this computer, with a personal token. Nothing restarts.",
    _run,
    _arguments,
    cluster=False,
)
