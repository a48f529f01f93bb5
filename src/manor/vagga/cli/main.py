"""The full command line, used when there is no cached plan.

It parses flags, dispatches the command, and is the only place that turns errors into a message and an exit status.
"""

from __future__ import annotations

import os
import signal
import sys
import time
from collections.abc import Sequence

from manor import VERSION
from manor.config.errors import ConfigError, ManorError
from manor.vagga.errors import Terminated, be_quiet, describe_os_error, notice
from manor.vagga.redaction import redact_urls
from manor.vagga.session import HELP, USAGE, Session, parse_flags
from manor.vagga.warm_start.runner import hold_streams

DEFECT = 120


def main(words: Sequence[str]) -> int:
    """Run vagga; the exit statuses are a table in the reference."""
    hold_streams()
    sys.stdout = sys.stdout or open(1, "w", closefd=False)  # noqa: SIM115  # Python has none for a closed one
    sys.stderr = sys.stderr or open(2, "w", closefd=False)  # noqa: SIM115
    try:
        status = _run(words)
        sys.stdout.flush()
        return status
    except ConfigError as error:
        _print_error(str(error))
        return 126
    except ManorError as error:
        _print_error(notice(str(error)))
        return error.exit_status
    except KeyboardInterrupt:
        print(notice("interrupted"), file=sys.stderr)
        return 130
    except Terminated:
        print(notice("interrupted"), file=sys.stderr)
        return 143
    except BrokenPipeError:  # exit as if killed by SIGPIPE
        _drop_output()
        return 128 + signal.SIGPIPE
    except OSError as error:
        _print_error(notice(describe_os_error(error)))
        _drop_output()
        return 121
    except Exception as error:
        if os.environ.get("MANOR_LOG") in ("debug", "trace"):
            raise
        _print_error(notice(f"defect: {type(error).__name__}: {error}; MANOR_LOG=debug shows where"))
        return DEFECT


def _print_error(text: str) -> None:
    print(redact_urls(text), file=sys.stderr)


def _drop_output() -> None:
    """Discard unwritable output, so that the flush at exit prints no traceback."""
    try:
        sys.stdout.flush()
    except OSError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)


def _run(words: Sequence[str]) -> int:
    began_ns = time.time_ns()
    flags, rest = parse_flags(words)
    if "version" in flags:
        print(f"vagga {VERSION}")
        return 0
    if "help" in flags:
        from manor.vagga.cli.builtin_commands import BUILT_IN

        print(USAGE + HELP + "".join(f"  {name:<20} {command.help}\n" for name, command in BUILT_IN.items()), end="")
        return 0
    if "quiet" in flags:
        be_quiet()
    session = Session(flags)
    if not rest:
        from manor.vagga.cli.listing import entries_of, overview

        nothing = "vagga: vagga.yaml has no commands yet; add one below `commands`\n"
        print(overview(entries_of(session.project)) or nothing, end="", file=sys.stderr)
        return 127
    from manor.vagga.cli.builtin_commands import BUILT_IN, run_built_in

    if rest[0] in BUILT_IN and "run_multi" not in flags:
        return run_built_in(session, rest[0], rest[1:])
    from manor.vagga.cli.dispatch import run_commands

    return run_commands(session, rest, began_ns, BUILT_IN)
