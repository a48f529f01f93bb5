"""`manor sandbox`: show what a project may use on the nodes, and allow it more."""

from __future__ import annotations

import argparse
import os
import re

import msgspec

from manor.cli.runner import Command, Context, Parser
from manor.config.errors import ManorError
from manor.config.units import parse_size
from manor.container.plan import CAPABILITIES
from manor.deployment.formats import require_current_nodes
from manor.deployment.release import ENABLE, fetch_default_sandbox
from manor.lithos.process_config import is_plain_name
from manor.provision.members import refresh_members
from manor.provision.sandboxes import allow
from manor.verwalter.allowances import Allowances
from manor.verwalter.models import NodeInfo


def _name(text: str) -> str:
    if not is_plain_name(text):
        raise argparse.ArgumentTypeError("a name consists of letters, digits, `_`, `.` and `-`")
    return text


def _ports(text: str) -> tuple[int, int]:
    found = re.fullmatch("([0-9]{1,5})(?:-([0-9]{1,5}))?", text)
    if found is None or not 1 <= int(found[1]) <= int(found[2] or found[1]) <= 65_535:
        raise argparse.ArgumentTypeError("write a port, or a range such as 5000-5100")
    return int(found[1]), int(found[2] or found[1])


def _port(text: str) -> int:
    if not re.fullmatch("[0-9]{1,5}", text) or not 1 <= int(text) <= 65_535:
        raise argparse.ArgumentTypeError("write one port, such as 5432")
    return int(text)


def _capability(text: str) -> str:
    if (name := text.upper().removeprefix("CAP_")) not in CAPABILITIES:
        raise argparse.ArgumentTypeError(f"unknown capability `{text}`; see capabilities(7)")
    return name


def _path(text: str) -> str:
    if not os.path.isabs(text):
        raise argparse.ArgumentTypeError("write an absolute path on the nodes")
    return os.path.normpath(text)


def _size(text: str) -> int:
    try:
        return parse_size(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from error


def _project_argument(parser: Parser) -> None:
    parser.add_argument("name", metavar="PROJECT", type=_name, help="the project's name")


def _allow_arguments(parser: Parser) -> None:
    _project_argument(parser)
    for flag, metavar, convert, text in (
        ("--port", "PORT[-PORT]", _ports, "publish these ports"),
        ("--host-port", "PORT", _port, "connect to this port of the nodes, as with host-gateway"),
        ("--capability", "NAME", _capability, "keep this Linux capability"),
        ("--network", "NAME", _name, "join this external network"),
        ("--read-path", "PATH", _path, "mount this path of the nodes read-only"),
        ("--write-path", "PATH", _path, "mount this path of the nodes; a parent must have mode 0700"),
    ):
        parser.add_argument(flag, metavar=metavar, type=convert, action="append", default=[], help=text)
    parser.add_argument("--memory", metavar="SIZE", type=_size, help="use this much memory per instance, such as 8Gi")
    parser.add_argument("--pids", metavar="N", type=int, help="run this many processes per instance")
    for flag, text in (
        ("--host-network", "use a node's own network, which reaches all projects and the node's loopback"),
        ("--direct-ports", "let published ports pass ufw and keep the client's address"),
        ("--set-id", "let sudo, other set-id programs and file capabilities work inside its containers"),
    ):
        parser.add_argument(flag, action="store_true", help=text)


def _allow(context: Context) -> None:
    options = context.options
    needed = Allowances(
        ports=tuple(options.port),
        capabilities=tuple(options.capability),
        networks=tuple(options.network),
        readonly_paths=tuple(options.read_path),
        writable_paths=tuple(options.write_path),
        memory=options.memory,
        pids=options.pids,
        host_ports=tuple(options.host_port),
        host_network=options.host_network,
        direct_ports=options.direct_ports,
        set_id=options.set_id,
    )
    if needed == Allowances():
        context.usage_error("name what to allow, for example `--port 25`")
    # An older node would reject the whole sandbox.
    if needed.host_ports or needed.host_network or needed.direct_ports or needed.set_id:
        require_current_nodes(context.agent.get("/v1/nodes?brief=1", dict[str, NodeInfo]))
    refresh_members(context.cluster)
    allow(context.cluster, options.name, needed, print)


def _show(context: Context) -> None:
    allowed = fetch_default_sandbox(context.agent).allowances_of(context.options.name)
    if allowed is None:
        raise ManorError(f"the node cannot describe this sandbox; see `manor status`, or add one with `{ENABLE}`")
    rows = [(flag.removeprefix("--"), value or "yes") for flag, value in allowed.options()]
    context.print_listing(msgspec.to_builtins(allowed), ("ALLOWED", "VALUE"), rows)


main = Command(
    "sandbox",
    "Show what a project may use on the nodes, or allow it more.",
    subcommands=[
        Command("show", "list what a project's sandbox allows", _show, _project_argument, json="print JSON"),
        Command("allow", "widen a project's sandbox on all nodes; needs root on them", _allow, _allow_arguments),
    ],
)
