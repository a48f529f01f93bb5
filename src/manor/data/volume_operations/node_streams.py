"""Run a command on a node without a time limit, with a file as its input or output."""

from __future__ import annotations

import contextlib
import os
import select
import subprocess
from collections.abc import Callable, Generator, Iterable, Sequence
from typing import IO, Final

from manor.config.errors import ManorError
from manor.config.program_errors import last_errors
from manor.deploy.provision.remote_errors import collecting_errors

Watch = Callable[[], None]  # is called while a command is silent, and ends it by raising ManorError

_CHUNK_BYTES: Final = 1 << 16
_WATCH_EVERY_S: Final = 5.0


class LocalWriteFailed(ManorError):
    """A download cannot be stored. The node is not at fault."""


def run_on(
    node: str,
    command: Sequence[str],
    *,
    stdin: IO[bytes] | None = None,
    stdout: IO[bytes] | None = None,
    watch: Watch | None = None,
) -> str:
    """Run a `Remote.command`, and return its output unless that is redirected."""
    with contextlib.closing(read_output(node, command, stdin, watch)) as chunks:
        if stdout is None:
            return b"".join(chunks).decode(errors="replace").strip()
        write_locally(chunks, stdout)
    return ""


def read_output(
    node: str, command: Sequence[str], stdin: IO[bytes] | None = None, watch: Watch | None = None
) -> Generator[bytes, None, None]:
    """Yield a command's output.

    The command starts at the first read, and is killed if the generator is closed early.
    """
    with collecting_errors(node) as errors:
        with subprocess.Popen(
            command, stdin=stdin or subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=errors.file
        ) as ssh:
            assert ssh.stdout is not None
            try:
                while chunk := _read_chunk(ssh.stdout, watch):
                    yield chunk
                ssh.wait()
            finally:
                ssh.kill()
        if ssh.returncode != 0:
            raise ManorError(f"{node}: {last_lines(errors.read())} (exit status {ssh.returncode})")


def _read_chunk(pipe: IO[bytes], watch: Watch | None) -> bytes:
    while watch is not None and not select.select([pipe], [], [], _WATCH_EVERY_S)[0]:
        watch()
    return os.read(pipe.fileno(), _CHUNK_BYTES)


def write_locally(chunks: Iterable[bytes], output: IO[bytes]) -> None:
    for chunk in chunks:
        written = 0
        try:
            while written < len(chunk):
                written += os.write(output.fileno(), chunk[written:])
        except OSError as error:
            raise LocalWriteFailed(f"cannot write the download on this computer: {error.strerror}") from error


def last_lines(errors: bytes) -> str:
    return last_errors(errors, 2) or "no message"
