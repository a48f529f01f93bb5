"""Entry point of `cantal-agent`: parse the command line and run the agent."""

from __future__ import annotations

import argparse
import asyncio
import ipaddress
import logging
import os
import re
import resource
import sys
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

from manor import VERSION
from manor.cantal import footprint
from manor.cantal.addresses import PORT, BadAddress, parse_target
from manor.cantal.machine_id import parse_machine_id
from manor.config.errors import ManorError
from manor.config.ports import VERWALTER_PORT
from manor.config.units import parse_duration
from manor.host.kernel.threads import preload_msgspec_types, shorten_gil_interval
from manor.http.trust.keys import CLUSTER_KEY_FILE, RECEIVERS_FILE
from manor.http.trust.node_name import node_name
from manor.http.trust.tokens import TOKENS_FILE

NAME: Final = re.compile(r"[A-Za-z0-9._-]+")
LEVELS: Final = {
    "error": logging.ERROR,
    "warn": logging.WARNING,
    "warning": logging.WARNING,
    "info": logging.INFO,
    "debug": logging.DEBUG,
    "trace": logging.DEBUG,
}


def main(argv: Sequence[str] | None = None) -> int:
    options = parse_options(argv)
    footprint.prepare()
    # This import is deferred to keep --help fast.
    from manor.cantal import agent_config

    if options.check_config:
        directory = agent_config.read_directory(options.config_dir, keep_history_ms=options.keep_history)
        problems = directory.problems
        for warning in directory.warnings:
            print(warning, file=sys.stderr)
        print("\n".join(problems), end="\n" if problems else "")
        return 1 if problems else 0
    from manor.cantal.agent_process import AgentProcess

    logging.basicConfig(
        stream=sys.stderr, format="%(asctime)s %(levelname)s %(message)s", level=_level(options.log_level)
    )
    logging.getLogger("aiohttp").setLevel(logging.WARNING)
    preload_msgspec_types()
    shorten_gil_interval()
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    # The agent keeps many small files open between ticks.
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    try:
        agent = AgentProcess(options, host_name=_host_name())
        return asyncio.run(agent.run())
    except ManorError as error:
        print(f"cantal-agent: {error}", file=sys.stderr)
        return 2


def parse_options(argv: Sequence[str] | None) -> argparse.Namespace:
    """Raises SystemExit: 0 for --help and --version, 2 for a bad flag, with one line on standard error."""
    parser = _Parser(
        prog="cantal-agent",
        description="Collect this machine's metrics, store recent history and serve PromQL for the whole cluster.",
        add_help=False,
        # The width is fixed, because detecting it would import bz2 and lzma.
        formatter_class=partial(argparse.HelpFormatter, width=100),
        allow_abbrev=False,
    )
    add = parser.add_argument
    add(
        "-p",
        "--port",
        type=_whole(1, 65_535),
        default=PORT,
        help="HTTP (TCP) and gossip (UDP) port (default: %(default)s)",
    )
    add("-h", "--host", type=_ip, default=_ip("127.0.0.1"), metavar="IP", help="address to listen on (127.0.0.1)")
    add("--bind-localhost", action="store_true", help="listen for HTTP on 127.0.0.1 and ::1 too")
    add("-n", "--node-name", type=_name(253), metavar="NAME", help="the `instance` label (default: the host name)")
    add("-i", "--interval", type=_whole(200, 60_000), default=2_000, metavar="MS", help="scan interval (default: 2000)")
    add("--keep-history", type=_history, default=3_600_000, metavar="DURATION", help="raw retention (default: 1h)")
    add("--cluster-name", type=_name(64), metavar="NAME", help="enable gossip with agents of this cluster")
    add("--join", type=_target, action="append", default=[], metavar="ADDRESS", help="seed agent to join; repeatable")
    add("--advertise", type=_ip, action="append", default=[], metavar="IP", help="address to announce to peers")
    add("-d", "--storage-dir", type=Path, metavar="DIR", help="persist history, peers and machine id here")
    add("-c", "--config-dir", type=Path, default=Path("/etc/cantal"), metavar="DIR", help="configuration (/etc/cantal)")
    add(
        "--cluster-key-file",
        type=Path,
        metavar="FILE",
        help=f"key that authenticates nodes (default: {CLUSTER_KEY_FILE}, if it exists)",
    )
    add("--api-token-file", type=Path, metavar="FILE", help=f"API tokens (default: {TOKENS_FILE}, if it exists)")
    add("--insecure", action="store_true", help="serve other hosts without tokens, and gossip without a key")
    add("--receivers-file", type=Path, default=RECEIVERS_FILE, metavar="FILE", help="of `manor alerts` (%(default)s)")
    add(
        "--verwalter-url",
        default=f"http://127.0.0.1:{VERWALTER_PORT}",
        metavar="URL",
        help="describes the problems in alerts (%(default)s)",
    )
    add("--hide-cmdline", action="store_true", help="show process names in place of command lines")
    add("--override-machine-id", type=_machine_id, metavar="HEX", help="use instead of /etc/machine-id")
    add("--proc-root", type=Path, default=Path("/proc"), metavar="DIR", help="procfs mount point (default: /proc)")
    add("--sys-root", type=Path, default=Path("/sys"), metavar="DIR", help="sysfs mount point (default: /sys)")
    add("--check-config", action="store_true", help="validate the configuration and exit")
    add("--log-level", choices=LEVELS, help="log verbosity (default: $MANOR_LOG, or info)")
    add("--version", action="version", version=VERSION)
    add("--help", action="help", help="show this and exit")
    options = parser.parse_args(argv)
    for name, usual in (("cluster_key_file", CLUSTER_KEY_FILE), ("api_token_file", TOKENS_FILE)):
        if getattr(options, name) is None and usual.exists():
            setattr(options, name, usual)
    return options


class _Parser(argparse.ArgumentParser):
    def error(self, message: str) -> Any:
        """Print a one-line error without the long usage text."""
        self.exit(2, f"{self.prog}: {message}\n")


def _level(given: str | None) -> int:
    return LEVELS.get((given or os.environ.get("MANOR_LOG") or "info").lower(), logging.INFO)


def _host_name() -> str:
    name = node_name()
    if not name or not name.isprintable():
        raise ManorError("this machine has no usable host name; `hostname NAME` sets one")
    return name


def _fail(text: str) -> Any:
    raise argparse.ArgumentTypeError(text)


def _whole(low: int, high: int) -> Callable[[str], int]:
    def parse(text: str) -> int:
        if text.isascii() and text.isdigit() and low <= int(text) <= high:
            return int(text)
        return int(_fail(f"`{text}` is invalid; expected an integer from {low} to {high}"))

    return parse


def _ip(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    try:
        return ipaddress.ip_address(text)
    except ValueError:
        raise argparse.ArgumentTypeError(f"`{text}` is not an IP address, such as 192.168.1.2") from None


def _name(longest: int) -> Callable[[str], str]:
    def parse(text: str) -> str:
        if NAME.fullmatch(text) and len(text) <= longest:
            return text
        return str(_fail(f"`{text}` is not a valid name; use 1 to {longest} characters of A-Z a-z 0-9 . _ -"))

    return parse


def _history(text: str) -> int:
    try:
        seconds = parse_duration(text, bare_seconds=True)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    return int(seconds * 1000) if 60 <= seconds <= 86_400 else int(_fail(f"`{text}` is not from 1 minute to 24 hours"))


def _machine_id(text: str) -> bytes:
    found = parse_machine_id(text)
    return found if found is not None else bytes(_fail(f"`{text}` is not a machine id; use 32 hex digits"))


def _target(text: str) -> str:
    try:
        parse_target(text, PORT)
    except BadAddress as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    return text


if __name__ == "__main__":
    sys.exit(main())
