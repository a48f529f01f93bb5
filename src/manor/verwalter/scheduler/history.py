"""Stored scheduling rounds, with input, result and scheduler source, so that any decision can be replayed.

`history/MS-N.zst` is a round, and `history/sources-HASH.zst` a scheduler's files. A round is written if it differs from
the previous one, and otherwise every 60th.
"""

from __future__ import annotations

import contextlib
import itertools
from pathlib import Path
from typing import Any, Final

import msgspec
import zstandard

from manor.host.kernel.clock import newest_first
from manor.host.kernel.files import write_whole
from manor.verwalter.scheduler.engines import Sources
from manor.verwalter.settings import History as HistorySettings

EVERY: Final = 60
INDEX: Final = "index.jsonl"
INDEX_BYTES_MAX: Final = 16 * 1024 * 1024
DOCUMENT_BYTES_MAX: Final = 256 * 1024 * 1024


class Round(msgspec.Struct, frozen=True, kw_only=True):
    """One run of the scheduler."""

    id: str
    reason: str  # why it was run
    input: msgspec.Raw
    schedule: dict[str, Any] | None = None  # as the scheduler returned it
    log: str = ""
    answers: dict[str, Any] = {}
    error: str | None = None
    took_ms: float = 0.0
    engine: str = ""
    sources: str = ""  # hash
    shadows: dict[str, Any] = {}

    def summary(self) -> dict[str, Any]:
        """Return the round's entry in the index."""
        changes = self.schedule.get("changes") if self.schedule is not None else None
        return {
            "id": self.id,
            "at": int(self.id.partition("-")[0]),
            "reason": self.reason,
            "changes": changes or [],
            "error": self.error,
            "took_ms": self.took_ms,
        }

    def document(self) -> dict[str, Any]:
        found: dict[str, Any] = msgspec.json.decode(msgspec.json.encode(self))
        return found


class History:
    """The rounds of this node's leaderships. All methods but `last` block."""

    def __init__(self, directory: Path, settings: HistorySettings) -> None:
        self.last: Round | None = None  # the newest, written or not
        self.directory = directory
        self._settings = settings
        self._since_written = 0
        self._written: tuple[Any, ...] | None = None

    def add(self, round: Round, sources: Sources) -> None:
        """Store a round, but only every so often if it decided the same as the last.

        Raises OSError when the disk does not take it.
        """
        self.last = round
        decided = {**(round.schedule or {}), "next_run": None}  # it moves with the clock, and decides nothing
        essence = (decided, round.error, round.answers, round.sources)
        self._since_written += 1
        if essence == self._written and self._since_written < EVERY:
            return
        self._written, self._since_written = essence, 0
        of_scheduler = self.directory / f"sources-{round.sources}.zst"
        if not of_scheduler.exists():
            self._write(of_scheduler, sources)
        self._write(self.directory / f"{round.id}.zst", round)
        with (self.directory / INDEX).open("ab", buffering=0) as file:
            file.write(msgspec.json.encode(round.summary()) + b"\n")
        self._prune()

    def ids(self) -> list[str]:
        """Return the ids of the stored rounds, newest first."""
        return [path.name.removesuffix(".zst") for path in self._rounds()]

    def summaries(self, count: int) -> list[dict[str, Any]]:
        """Return the summaries of the last `count` rounds, newest first."""
        try:
            lines = (self.directory / INDEX).read_bytes().splitlines()[-count:]
        except OSError:
            return []
        found = []
        for line in reversed(lines):
            with contextlib.suppress(msgspec.MsgspecError):  # the partial last line of a crash
                found.append(msgspec.json.decode(line))
        return found

    def read(self, id: str) -> Round | None:
        if id == "last" or (self.last is not None and id == self.last.id):
            return self.last
        return self._read(f"{id}.zst", Round) if id in self.ids() else None

    def sources(self, hash: str) -> Sources | None:
        found: Sources | None = self._read(f"sources-{hash}.zst", Sources)
        return found

    def _rounds(self) -> list[Path]:
        return newest_first(self.directory.glob("[0-9]*.zst"))

    def _write(self, path: Path, document: msgspec.Struct) -> None:
        write_whole(path, zstandard.compress(msgspec.json.encode(document), 3), mode=0o600)

    def _read(self, name: str, into: type[Any]) -> Any:
        try:
            reader = zstandard.ZstdDecompressor().stream_reader((self.directory / name).read_bytes())
            return msgspec.json.decode(reader.read(DOCUMENT_BYTES_MAX), type=into)
        except (OSError, zstandard.ZstdError, msgspec.MsgspecError):
            return None

    def _prune(self) -> None:
        """Delete the oldest rounds beyond the count and size limits, then unreferenced scheduler sources."""
        left, oldest = self._settings.max_size, 0.0
        for number, path in enumerate(self._rounds()):
            with contextlib.suppress(FileNotFoundError):
                status = path.stat()
                left -= status.st_size
                if number >= self._settings.keep or left < 0:
                    path.unlink()
                else:
                    oldest = status.st_mtime
        index = self.directory / INDEX
        if index.exists() and index.stat().st_size > INDEX_BYTES_MAX:
            lines = index.read_bytes().splitlines(keepends=True)
            write_whole(index, b"".join(lines[len(lines) // 2 :]))
        schedulers = sorted(self.directory.glob("sources-*.zst"), key=lambda path: path.stat().st_mtime)
        for path, successor in itertools.pairwise(schedulers):
            if successor.stat().st_mtime < oldest:  # another one was in use before the oldest round
                path.unlink()
