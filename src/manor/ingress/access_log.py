"""Store access logs as DIRECTORY/ROLE/DAEMON.log, in the format of container logs, so that one reader serves both."""

from __future__ import annotations

import contextlib
import os
import queue
import re
import sys
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from manor.host.kernel.clock import settled_time
from manor.model.network.service_map import HOST_NAME

PART_BYTES: Final = 10 * 2**20
ROTATIONS_KEPT: Final = 3
KEEP_S: Final = 14 * 86_400
EXPIRE_EVERY_S: Final = 3_600
BATCHES_QUEUED_MAX: Final = 64
_ERRORS_PER_MINUTE: Final = 30  # that outlast the rotation
_SERVER_ERROR: Final = re.compile(rb'[^"]*"[^"]*" 5[0-9][0-9] ')

Batch = Mapping[bytes, Sequence[bytes]]  # `ROLE/DAEMON` -> lines


class AccessLog:
    """Writes the access logs in the background. A slow or full disk costs lines, and never holds up nginx."""

    def __init__(self, directory: Path, part_bytes: int = PART_BYTES) -> None:
        self._directory, self._part_bytes = directory, part_bytes
        self._batches: queue.Queue[Batch] = queue.Queue(BATCHES_QUEUED_MAX)

    def submit(self, batch: Batch) -> None:
        with contextlib.suppress(queue.Full):
            self._batches.put_nowait(batch)

    def run(self) -> None:
        """Write what is submitted, for ever."""
        expire_at, reported = 0.0, None
        while True:
            try:
                if time.monotonic() >= expire_at:
                    expire_at, reported = time.monotonic() + EXPIRE_EVERY_S, None
                    self.expire(settled_time())
                with contextlib.suppress(queue.Empty):
                    self.write(self._batches.get(timeout=EXPIRE_EVERY_S))
            except OSError as error:
                if error.errno != reported:
                    print(f"cannot write the access log: {error}", file=sys.stderr)
                reported = error.errno

    def write(self, batch: Batch) -> None:
        for name, lines in batch.items():
            service = name.decode(errors="replace")
            if not re.fullmatch(f"{HOST_NAME}/{HOST_NAME}", service):
                continue
            log, times = self._directory / f"{service}.log", self._directory / f"{service}.times"
            log.parent.mkdir(exist_ok=True)
            with log.open("ab") as file:
                file.write(b"\n".join(lines) + b"\n")
                size = file.tell()
            with times.open("a") as index:
                index.write(f"{size} {time.time_ns() // 1_000_000}\n")
            if size >= self._part_bytes:
                with contextlib.suppress(OSError):  # on a full disk, the rotation matters more
                    _keep_errors(times, log, self._part_bytes)
                _rotate(times, log)

    def expire(self, now: float) -> None:
        """Delete old parts, and with them the logs of services that no longer exist."""
        for path in self._directory.glob("*/*"):
            if path.stat().st_mtime < now - KEEP_S:
                path.unlink()


def _keep_errors(times: Path, log: Path, bytes_max: int) -> None:
    """Collect the server errors of the part that is about to be dropped in one further part."""
    number = ROTATIONS_KEPT + 1
    oldest_ms = (settled_time() - KEEP_S) * 1000
    errors = [error for part in (number, ROTATIONS_KEPT) for error in _errors(times, log, part) if error[0] > oldest_ms]
    excess = sum(len(line) for _, line in errors) - bytes_max
    content = bytearray()
    index = bytearray()
    for at, line in errors:
        if excess > 0:
            excess -= len(line)
        else:
            content += line
            index += b"%d %d\n" % (len(content), at)
    if not content:
        return
    for file, data in ((log, content), (times, index)):
        unfinished = Path(f"{file}.new")
        unfinished.write_bytes(data)
        os.utime(unfinished, (0, errors[-1][0] / 1000))  # by which it expires
    for file in (log, times):
        os.rename(f"{file}.new", f"{file}.{number}")


def _errors(times: Path, log: Path, number: int) -> Iterator[tuple[int, bytes]]:
    """Yield the first lines of each minute with a server error, each with its time. A damaged index ends them."""
    counts: Counter[int] = Counter()
    with (
        contextlib.suppress(FileNotFoundError, ValueError),
        open(f"{times}.{number}", "rb") as index,
        open(f"{log}.{number}", "rb") as lines,
    ):
        for entry in index:
            size, at = map(int, entry.split())
            for line in filter(_SERVER_ERROR.match, lines.read(size - lines.tell()).splitlines(keepends=True)):
                counts[at // 60_000] += 1
                if counts[at // 60_000] <= _ERRORS_PER_MINUTE:
                    yield at, line


def _rotate(*files: Path) -> None:
    for number in reversed(range(ROTATIONS_KEPT)):
        for file in files:
            with contextlib.suppress(FileNotFoundError):
                os.rename(f"{file}.{number}" if number else file, f"{file}.{number + 1}")
    for file in files:
        file.touch()  # readers list the live files
