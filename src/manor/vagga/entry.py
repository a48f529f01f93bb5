"""The entry point of `vagga`.

A command that has run before starts from its cached plan, with almost no imports, if the plan's inputs are unchanged.
Otherwise `cli/main.py` makes a plan and executes `warm_start/runner.py`, so the waiting process is always small.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # `signal` costs 4 ms
import os
import sys

from manor.host.container.launch import LaunchFailed
from manor.vagga.warm_start import plan_cache, runner


def main() -> int:
    """Run vagga and return its exit status."""
    if _signal.getsignal(_signal.SIGINT) == _signal.default_int_handler:
        _signal.signal(_signal.SIGINT, _signal.SIG_DFL)  # exit without a traceback; see `errors.cleanup_on_signal`
    words = sys.argv[1:]
    found = plan_cache.find(words)
    if found is not None:
        plans, inner, files = found
        try:
            os._exit(runner.run_all(plans, words[1:], inner, lambda: plan_cache.unchanged(files)))  # saves 2 ms
        except (LaunchFailed, OSError):  # the cached plan is stale
            runner.unblock_signals()
    if sys.flags.no_site:  # the installed script starts Python with -S
        import site

        site.main()
    from manor.vagga.cli.main import main as full_program

    return full_program(words)
