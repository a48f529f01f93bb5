"""`manor pages`: open the web UI through an SSH tunnel."""

from __future__ import annotations

import argparse
import signal
import sys
from collections.abc import Sequence

from manor.cli.project import add_cluster_option, choose_cluster
from manor.cli.tunnel import tunnel
from manor.config.errors import ManorError


def pages(argv: Sequence[str] | None = None) -> int:
    """Print a sign-in link to the cluster's web UI, and keep its SSH tunnel open until Ctrl-C."""
    parser = argparse.ArgumentParser(prog="manor pages", description=pages.__doc__)
    parser.add_argument(
        "--port", type=int, default=0, help="local port of the tunnel (default: 8380, or any free port)"
    )
    add_cluster_option(parser)
    options = parser.parse_args(argv)
    try:
        cluster = choose_cluster(options.cluster)
        with tunnel(cluster, options.port) as agent:
            print(f"{agent.url}/#token={cluster.token or ''}", flush=True)
            signal.pause()
    except ManorError as error:
        print(f"manor pages: {error}", file=sys.stderr)
        return error.exit_status
    except KeyboardInterrupt:
        pass
    return 0
