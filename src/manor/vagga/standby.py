"""A vagga process that loads its build code while its caller is still working out what to build.

`python -m manor.vagga.standby` reads its directory, environment and arguments from stdin, or exits if there are none.
"""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from importlib import import_module
from pathlib import Path

from manor.kernel.startup import importing


class Standby:
    """The caller's side."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process, self.is_used = process, False

    def run(self, directory: Path, arguments: Sequence[str]) -> subprocess.Popen[str]:
        """Return the process, whose output the caller reads, and for which it waits."""
        assert self._process.stdin is not None
        self.is_used = True
        with contextlib.suppress(BrokenPipeError), self._process.stdin as pipe:  # its stderr says why it has exited
            json.dump([str(directory), dict(os.environ), list(arguments)], pipe)
        return self._process


@contextlib.contextmanager
def standby() -> Iterator[Standby]:
    pipe, command = subprocess.PIPE, [sys.executable, "-Pm", "manor.vagga.standby"]
    process = subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True, errors="replace")
    waiting = Standby(process)
    try:
        yield waiting
    finally:
        if not waiting.is_used:
            with process:
                process.kill()


def main() -> int:
    with importing():
        from manor.vagga.entry import main as run_vagga

        import_module("manor.vagga.cli.main")
        import_module("manor.vagga.cli.builtin_commands")
        import_module("manor.vagga.build.build_order")
    if not (text := sys.stdin.read()):
        return 0
    directory, environ, sys.argv[1:] = json.loads(text)
    os.chdir(directory)
    os.environ.clear()
    os.environ.update(environ)
    return run_vagga()


if __name__ == "__main__":
    sys.exit(main())
