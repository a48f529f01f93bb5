"""lithos_tree: keep this machine's containers running. Start reading here, then `master/lifecycle.py`."""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NoReturn

from manor.kernel.threads import preload_msgspec_types, take_short_turns
from manor.lithos.commands.options import add_config, add_log_options, parser, run_reporting_errors
from manor.lithos.errors import Fatal
from manor.lithos.master.bootstrap import MULTIPROC_DIR, PROCESS_NAME, block_signals, read_master_config


def main(argv: Sequence[str] | None = None) -> int:
    block_signals()  # a stop that comes while we still begin must stop the containers too
    options = parse_options(argv)
    return run_reporting_errors(PROCESS_NAME, lambda: run(options))


def parse_options(argv: Sequence[str] | None) -> argparse.Namespace:
    made = parser(PROCESS_NAME, "Keep the containers of this machine running, as the files under /etc/lithos say.")
    add_config(made, "-C", "--config")
    add_log_options(made)
    return made.parse_args(argv)


def run(options: argparse.Namespace) -> int:
    """One life of the master: until a clean stop, or until it executes itself again."""
    try:
        config, places = read_master_config(options.config)
        reexec_with_metrics_dir(places.metrics)
        from manor.lithos.master.lifecycle import (
            MasterProcess,  # not before: a process that executes itself again needs none of it
        )

        preload_msgspec_types()
        take_short_turns()
        life = MasterProcess(config, places, log_stderr=options.log_stderr, log_level=options.log_level)
        if not life.live():
            return 0
        life.prepare_execution()
        reexec(os.environ)
    except OSError as error:
        raise Fatal(f"{error.filename or PROCESS_NAME}: {error.strerror}") from error


def reexec_with_metrics_dir(directory: Path) -> None:
    """cantal finds metrics by the environment a process began with, so one that has not the right one begins again."""
    if os.environ.get(MULTIPROC_DIR) != str(directory):
        reexec({**os.environ, MULTIPROC_DIR: str(directory)})


def reexec(environ: Mapping[str, str]) -> NoReturn:
    """The same interpreter, arguments and process: children stay ours, descriptors made inheritable stay open."""
    sys.stdout.flush()
    sys.stderr.flush()
    os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], environ)


if __name__ == "__main__":
    sys.exit(main())
