"""Run a program in a service's container, as its user and with its variables."""

from __future__ import annotations

import contextlib
import fcntl
import os
import select
import socket
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from manor.config.program_errors import last_errors
from manor.data.backup.model import BackupFailed, Target
from manor.host.backup_settings import TRANSFER_WITHIN_S
from manor.host.lithos_files.state import Record, RecordStore
from manor.host.volumes.disk.volume import Volume
from manor.lithos.instance.container_exec import ANSWER_BYTES_MAX, MAIN_ENVIRON, request_exec
from manor.lithos.process_config import Places, read_master

BLOCK_BYTES: Final = 1 << 20
ERROR_BYTES_MAX: Final = 8 << 20


class ContainerStopped(BackupFailed):
    """The container has ended before the program."""


@dataclass(frozen=True, slots=True)
class Ended:
    status: int
    errors: str

    def require_success(self, subject: str) -> None:
        if self.status != 0:
            last_line = last_errors(self.errors) or "no message"
            raise BackupFailed("method", f"{subject} failed with status {self.status}: {last_line}")


@dataclass(slots=True)
class OutputHead:
    """Keeps the start of a program's output."""

    content: bytes = b""

    def write(self, block: bytes) -> None:
        self.content += block[: BLOCK_BYTES - len(self.content)]


def _places(target: Target) -> Places:
    return Places.of(read_master(target.master).value, target.master)


def containers_using(target: Target) -> list[Record]:
    """Return the containers that have the volume, or a part of it, mounted."""
    records, _ = RecordStore(_places(target).records).read_all()
    own = (record for record in records if record.name.startswith(f"{target.sandbox}/"))
    volume = Volume(target.path)
    return [record for record in own if record.init_pid is not None and volume.is_mounted_by(record.init_pid)]


def start(target: Target, container: Record, words: Sequence[str], stdio: Sequence[int]) -> socket.socket:
    """Start a program. The connection receives its exit status, and ending that kills it. Raises OSError."""
    return request_exec(_places(target).files_of(container.id), words, [MAIN_ENVIRON], stdio)


def run(
    target: Target,
    container: Record,
    words: Sequence[str],
    *,
    source: Path = Path(os.devnull),
    write: Callable[[bytes], object] = len,
    within_s: float = TRANSFER_WITHIN_S,
    silence_max_s: float = TRANSFER_WITHIN_S,
) -> Ended:
    """Run a program that reads `source`, and pass its output to `write`. It dies with this process. Raises OSError.

    It fails after `silence_max_s` without output.
    """
    errors, deadline, output_at = bytearray(), time.monotonic() + within_s, time.monotonic()

    def pass_output(block: bytes) -> None:
        nonlocal output_at
        write(block)
        output_at = time.monotonic()

    def keep_errors(block: bytes) -> None:
        errors.extend(block)
        if len(errors) > ERROR_BYTES_MAX:
            raise BackupFailed("method", f"`{words[0]}` wrote over {ERROR_BYTES_MAX >> 20} MiB of errors")

    with contextlib.ExitStack() as opened:
        readers: dict[int, Callable[[bytes], object]] = {}
        with contextlib.ExitStack() as given:
            stdio = [given.enter_context(source.open("rb")).fileno()]
            for consume in (pass_output, keep_errors):
                reader, writer = os.pipe()
                opened.callback(os.close, reader)
                given.callback(os.close, writer)
                os.fchmod(writer, 0o666)  # so that any user can open /dev/stdout
                # A smaller pipe only makes the program wait more often.
                with contextlib.suppress(OSError):
                    fcntl.fcntl(writer, fcntl.F_SETPIPE_SZ, BLOCK_BYTES)
                readers[reader] = consume
                stdio.append(writer)
            connection = opened.enter_context(start(target, container, words, stdio))
        while time.monotonic() < deadline:
            if time.monotonic() - output_at > silence_max_s:
                raise BackupFailed("method", f"`{words[0]}` wrote nothing for {silence_max_s:.0f} s")
            ready = select.select([*readers, connection.fileno()], [], [], 1.0)[0]
            if ready == [connection.fileno()] and not select.select(list(readers), [], [], 0)[0]:
                if not (status := connection.recv(ANSWER_BYTES_MAX)):
                    raise ContainerStopped("method", f"{container.name} stopped while `{words[0]}` ran in it")
                return Ended(int(status), errors.decode(errors="replace"))
            for reader in readers.keys() & ready:
                if block := os.read(reader, BLOCK_BYTES):
                    readers[reader](block)
                else:
                    del readers[reader]
    raise BackupFailed("method", f"`{words[0]}` did not end within {within_s:.0f} s")
