"""Command-line options and error handling shared by the lithos commands."""

from __future__ import annotations

import argparse
import logging
import os
import sys
from collections.abc import Callable
from pathlib import Path

from manor import VERSION
from manor.config.errors import ManorError
from manor.host.lithos_files.master_config import DEFAULT_MASTER_CONFIG
from manor.lithos.errors import Fatal
from manor.lithos.log import level_number


def parser(program: str, description: str) -> argparse.ArgumentParser:
    made = argparse.ArgumentParser(prog=program, description=description, allow_abbrev=False)
    made.add_argument("--version", action="version", version=VERSION)
    return made


def add_config(made: argparse.ArgumentParser, *names: str) -> None:
    made.add_argument(
        *names,
        dest="config",
        type=Path,
        default=DEFAULT_MASTER_CONFIG,
        metavar="FILE",
        help=f"master config (default: {DEFAULT_MASTER_CONFIG})",
    )


def add_log_options(made: argparse.ArgumentParser) -> None:
    made.add_argument("--log-stderr", action="store_true", help="copy the log to stderr")
    made.add_argument(
        "--log-level", type=_log_level, metavar="LEVEL", help="override `log-level`: error, warn, info, debug or trace"
    )


def _log_level(text: str) -> str:
    try:
        level_number(text)
    except KeyError:
        raise argparse.ArgumentTypeError(
            f"`{text}` is not a log level; write error, warn, info, debug or trace"
        ) from None
    return text


def is_verbose() -> bool:
    """Return whether MANOR_LOG asks for more than warnings."""
    try:
        return level_number(os.environ.get("MANOR_LOG", "warn")) <= logging.INFO
    except KeyError:
        return False


def run_reporting_errors(program: str, work: Callable[[], int]) -> int:
    """Run a command; an expected failure becomes a line on stderr and an exit status."""
    try:
        return work()
    except Fatal as error:
        print(f"Fatal error: {error}", file=sys.stderr)
        return error.exit_status
    except ManorError as error:
        print(f"{program}: {error}", file=sys.stderr)
        return error.exit_status
    except BrokenPipeError:
        return 1  # the reader closed our stdout
    except OSError as error:
        print(f"Fatal error: {f'{error.filename}: ' if error.filename else ''}{error.strerror}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130
