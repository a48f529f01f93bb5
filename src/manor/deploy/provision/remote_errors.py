"""Collect the standard error of a command on a node, and show at once for whose lock it waits."""

from __future__ import annotations

import contextlib
import os
import tempfile
import threading
from collections.abc import Iterator
from typing import IO, Final

import msgspec

from manor.host.kernel.locks import WAITING_PREFIX

_READ_EVERY_S: Final = 0.5


class RemoteErrors(msgspec.Struct, frozen=True):
    file: IO[bytes]  # to pass as the command's standard error

    def read(self) -> bytes:
        """Return what the command has written, without the lines about locks."""
        return b"".join(line for line in self.lines() if not line.startswith(WAITING_PREFIX.encode()))

    def lines(self, offset: int = 0) -> list[bytes]:
        descriptor = self.file.fileno()
        return os.pread(descriptor, os.fstat(descriptor).st_size - offset, offset).splitlines(keepends=True)


@contextlib.contextmanager
def collecting_errors(node: str) -> Iterator[RemoteErrors]:
    has_ended = threading.Event()
    with tempfile.TemporaryFile() as file:
        errors = RemoteErrors(file)
        watcher = threading.Thread(target=_announce_waits, args=(node, errors, has_ended), daemon=True)
        watcher.start()
        try:
            yield errors
        finally:
            has_ended.set()
            watcher.join()


def _announce_waits(node: str, errors: RemoteErrors, has_ended: threading.Event) -> None:
    offset = 0
    while not has_ended.wait(_READ_EVERY_S):
        for line in errors.lines(offset):
            if not line.endswith((b"\n", b"\r")):
                break
            offset += len(line)
            if line.startswith(WAITING_PREFIX.encode()):
                from manor.deploy.client.wait import Waiting, to_stderr

                holder = line.decode(errors="replace").removeprefix(WAITING_PREFIX).strip()
                to_stderr(f"waiting for {Waiting(holder, [node])}")
