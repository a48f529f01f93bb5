"""lithos_tree: the supervisor daemon (the master). Continue reading at `master/lifecycle.py`."""

from __future__ import annotations

import argparse
import contextlib
import os
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NoReturn

from manor.host.kernel.heap import use_one_arena
from manor.host.kernel.startup import import_without, importing
from manor.host.kernel.threads import preload_msgspec_types, shorten_gil_interval
from manor.lithos.commands.options import add_config, add_log_options, parser, run_reporting_errors
from manor.lithos.errors import Fatal
from manor.lithos.master.bootstrap import MULTIPROC_DIR, PROCESS_NAME, block_signals, read_master_config


def main(argv: Sequence[str] | None = None) -> int:
    block_signals()  # a stop signal during startup must still stop the containers
    options = parse_options(argv)
    return run_reporting_errors(PROCESS_NAME, lambda: run(options))


def parse_options(argv: Sequence[str] | None) -> argparse.Namespace:
    made = parser(PROCESS_NAME, "Supervise the containers configured in /etc/lithos.")
    add_config(made, "-C", "--config")
    add_log_options(made)
    return made.parse_args(argv)


def run(options: argparse.Namespace) -> int:
    """Run the master until it stops or re-executes itself to reload."""
    try:
        config, places = read_master_config(options.config)
        reexec_with_metrics_dir(places.metrics)
        with importing():  # late: the re-exec above does not need it
            import_without("asyncio", "ssl")
            from manor.lithos.master.lifecycle import MasterProcess

            preload_msgspec_types()
        shorten_gil_interval()
        use_one_arena()
        life = MasterProcess(config, places, log_stderr=options.log_stderr, log_level=options.log_level)
        if not life.live():
            return 0
        life.prepare_execution()
        reexec(os.environ)
    except OSError as error:
        raise Fatal(f"{error.filename or PROCESS_NAME}: {error.strerror}") from error


def reexec_with_metrics_dir(directory: Path) -> None:
    """Re-execute with PROMETHEUS_MULTIPROC_DIR set, because cantal reads a process's initial environment."""
    if os.environ.get(MULTIPROC_DIR) != str(directory):
        reexec({**os.environ, MULTIPROC_DIR: str(directory)})


def reexec(environ: Mapping[str, str]) -> NoReturn:
    """Re-execute this program, keeping the PID, children and inheritable descriptors."""
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError):  # a file on a full disk
            stream.flush()
    os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], environ)


if __name__ == "__main__":
    sys.exit(main())
