"""Run the command whose output is a backup, and judge it: for off-site and stored backups, and `manor volumes save`.

The caller keeps what it has received, and expires older backups, only if `capture` ends without an error.
"""

from __future__ import annotations

import os
import select
import subprocess
import sys
import time
from collections.abc import Callable, Generator, Iterator, Sequence
from pathlib import Path, PurePosixPath
from typing import Final

from manor.config.errors import ManorError
from manor.config.program_errors import last_errors
from manor.host.databases.dump_check import DumpCheck, IncompleteDump
from manor.host.shell import shell_script

SILENCE_MAX_S: Final = 3600.0  # a dump that hangs holds up the backups of every project on its node
_WATCH_EVERY_S: Final = 5.0
_BLOCK_BYTES: Final = 1 << 20
_ERROR_BYTES: Final = 2000
_SHELLS: Final = ("sh", "ash", "bash", "dash")


class CaptureFailed(ManorError):
    """The command's output is no backup."""

    def __init__(self, text: str, command_status: int = 0) -> None:
        super().__init__(text)
        self.command_status = command_status


def dump_arguments(instance: str, command: Sequence[str]) -> list[str]:
    """Return the arguments with which `lithos_cmd` runs a backup command in `SANDBOX/PROCESS.N`."""
    program, *arguments = command
    if program.startswith("-"):  # it would be an option of lithos_cmd
        raise CaptureFailed(f"`{program}` is not a program; correct the volume's backup command")
    if PurePosixPath(program).name in _SHELLS:
        arguments = ["-c", shell_script("dump_pipeline"), *command]
    return [f"--in={instance}", program, *arguments]


def local_dump_command(master: Path, instance: str, command: Sequence[str]) -> list[str]:
    """Return the command line that runs a backup command in a container of this node."""
    lithos_cmd = [sys.executable, "-Im", "manor.lithos.commands.cmd", f"--master={master}"]
    return [*lithos_cmd, *dump_arguments(instance, command)]


def capture(
    command: Sequence[str],
    *,
    watch: Callable[[], None] | None = None,
    prepare: Callable[[], None] | None = None,
    silence_max_s: float = SILENCE_MAX_S,
    check: DumpCheck | None = None,
) -> Generator[bytes, None, None]:
    """Yield a command's output. Raises CaptureFailed unless the command succeeds and its output is whole.

    The command starts at the first read, and is killed when the generator is closed.
    `watch` is called while the command is silent, and may raise. `prepare` runs in the child process.
    Pass a new `check` to learn more about the output afterwards.
    """
    check = check or DumpCheck()
    errors = bytearray()
    pipe = subprocess.PIPE  # never the backup's own file, to which a container could write later
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=pipe, stderr=pipe, preexec_fn=prepare) as child:
        try:
            for block in _read_output(child, errors, watch, silence_max_s):
                check.write(block)
                yield block
            if child.returncode != 0:
                text = f"the backup command failed with status {child.returncode}{_last_words(errors)}"
                raise CaptureFailed(text, child.returncode)
            check.finish()
        except IncompleteDump as error:
            raise CaptureFailed(f"{error}{_last_words(errors)}") from error
        finally:
            child.kill()


def _read_output(
    child: subprocess.Popen[bytes], errors: bytearray, watch: Callable[[], None] | None, silence_max_s: float
) -> Iterator[bytes]:
    """Yield a process's output until it has exited, and keep the end of its standard error in `errors`."""
    assert child.stdout is not None and child.stderr is not None
    pipes = [child.stdout, child.stderr]
    output_at = watched_at = time.monotonic()
    while True:
        has_exited = child.poll() is not None  # a process that it left behind may keep the pipes open
        ready = select.select(pipes, [], [], 0.1)[0]
        if has_exited and not ready:
            return
        for pipe in ready:
            block = os.read(pipe.fileno(), _BLOCK_BYTES)
            if not block:
                pipes.remove(pipe)
            elif pipe is child.stdout:
                yield block
                output_at = watched_at = time.monotonic()
            else:
                errors[:] = (errors + block)[-_ERROR_BYTES:]
        if time.monotonic() - output_at > silence_max_s:
            raise CaptureFailed(f"the backup command wrote nothing for {silence_max_s:.0f} s")
        if watch is not None and time.monotonic() - watched_at > _WATCH_EVERY_S:
            watch()
            watched_at = time.monotonic()


def _last_words(errors: bytearray) -> str:
    """Return the last lines of standard error, as the continuation of a message."""
    text = last_errors(bytes(errors), 2)
    return f": {text}" if text else ""
