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

from manor.kernel.startup import importing

_waiting: list[subprocess.Popen[str]] = []


@contextlib.contextmanager
def standing_by() -> Iterator[None]:
    """Start the process, and kill it after the block unless `run_in_standby` has taken it."""
    pipe, command = subprocess.PIPE, [sys.executable, "-Pm", "manor.vagga.standby"]
    _waiting.append(subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True, errors="replace"))
    try:
        yield
    finally:
        if _waiting:
            with _waiting.pop() as process:
                process.kill()


def run_in_standby(directory: os.PathLike[str], arguments: Sequence[str]) -> subprocess.Popen[str] | None:
    """Return the process, if one was waiting. The caller reads its output and waits for it."""
    if not _waiting:
        return None
    process = _waiting.pop()
    assert process.stdin is not None
    with contextlib.suppress(BrokenPipeError), process.stdin as pipe:  # its stderr says why it has exited
        json.dump([os.fspath(directory), dict(os.environ), list(arguments)], pipe)
    return process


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
