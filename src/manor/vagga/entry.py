"""`vagga`: the first file that runs. Start reading here.

A command that was run before is carried out from its kept plan, if nothing that the plan stands on has changed; that
takes as long as two reads of a book's cover, since nothing else is imported. Otherwise `cli/main.py` takes over. When
it has made a plan, it replaces itself by `warm_start/runner.py`: whatever came before, who waits for a command is
small.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # `signal` costs 4 ms
import os
import sys

# `from package import module` would first look for a deprecated name, and load the alias table.
import manor.vagga.warm_start.plan_cache as plan_cache
import manor.vagga.warm_start.runner as runner
from manor.container.launch import LaunchFailed


def main() -> int:
    """The exit statuses are a table in the reference."""
    if _signal.getsignal(_signal.SIGINT) == _signal.default_int_handler:
        _signal.signal(_signal.SIGINT, _signal.SIG_DFL)  # ends us without a trace; see `errors.cleanup_on_signal`
    words = sys.argv[1:]
    found = plan_cache.find(words)
    if found is not None:
        plans, inner, files = found
        try:
            os._exit(runner.run_all(plans, words[1:], inner, lambda: plan_cache.unchanged(files)))  # saves 2 ms
        except (LaunchFailed, OSError):  # something has gone that the plan does not know of
            runner.unblock_signals()
    if sys.flags.no_site:  # see packaging/vagga.in
        import site

        site.main()
    from manor.vagga.cli.main import main as full_program

    return full_program(words)
