"""`manor pages`: open the web UI through an SSH tunnel."""

from __future__ import annotations

import contextlib
import signal

from manor.cli.runner import Command, Context, Parser
from manor.cli.services.tunnel import tunnel


def _arguments(parser: Parser) -> None:
    parser.add_argument(
        "--port", type=int, default=0, help="local port of the tunnel (default: 8380, or any free port)"
    )


def _run(context: Context) -> None:
    if not 0 <= context.options.port <= 65_535:
        context.usage_error("--port takes a number from 1 to 65535")
    with contextlib.suppress(KeyboardInterrupt), tunnel(context.cluster, context.options.port) as agent:
        print(f"{agent.url}/#token={context.cluster.token or ''}", flush=True)
        signal.pause()


pages = Command(
    "pages",
    "Print a sign-in link to the cluster's web UI, and keep its SSH tunnel open until Ctrl-C.",
    _run,
    _arguments,
)
