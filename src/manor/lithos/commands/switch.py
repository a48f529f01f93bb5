"""lithos_switch: validate a processes file, install it and reload the master."""

from __future__ import annotations

import argparse
import contextlib
import os
import signal
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from manor.config.findings import warn
from manor.host.lithos_files.master_config import DEFAULT_MASTER_CONFIG
from manor.host.lithos_files.switch_request import SwitchRequest
from manor.lithos.commands.options import is_verbose, parser, run_reporting_errors
from manor.lithos.instance.host import require_root
from manor.lithos.master.bootstrap import read_master_config
from manor.lithos.master.lock import running_master
from manor.lithos.master.switching import install_processes

PROGRAM = "lithos_switch"


def main(argv: Sequence[str] | None = None) -> int:
    options = parse_options(argv)
    return run_reporting_errors(PROGRAM, lambda: run(options))


def parse_options(argv: Sequence[str] | None) -> argparse.Namespace:
    made = parser(PROGRAM, "Check and install a processes file, then reload the master.")
    made.add_argument(
        "--master",
        type=Path,
        default=DEFAULT_MASTER_CONFIG,
        metavar="FILE",
        help="master config (default: %(default)s)",
    )
    made.add_argument("-v", "--verbose", action="store_true", help="print each step")
    made.add_argument("--keep-going", action="store_true", help="install it even if some entries cannot start")
    made.add_argument("sandbox", metavar="SANDBOX", help="the sandbox whose processes file to replace")
    made.add_argument("new_config", type=Path, metavar="NEW_CONFIG", help="the new processes file")
    return made.parse_args(argv)


def run(options: argparse.Namespace) -> int:
    say = print if options.verbose or is_verbose() else lambda _: None
    require_root(PROGRAM)
    _, places = read_master_config(options.master)
    request = SwitchRequest(options.sandbox, str(options.new_config), options.keep_going)
    install_processes(places, request, partial(print, file=sys.stderr), say)
    master = running_master(places.pid_file)
    if master is None:
        warn(f"no lithos_tree runs for {options.master}; the file takes effect when it starts")
        return 0
    with contextlib.suppress(ProcessLookupError):  # it ended just now
        os.kill(master, signal.SIGQUIT)
    say(f"signalled the master (pid {master})")
    return 0


if __name__ == "__main__":
    sys.exit(main())
