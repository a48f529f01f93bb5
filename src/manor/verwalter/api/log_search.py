"""Search and follow the container logs of one sandbox, across instances and log rotations.

A search is resumable. Each page is bounded in lines, bytes and time, and the next page continues where it stopped.
"""

from __future__ import annotations

import heapq
import time
from collections import defaultdict, deque
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from manor.lithos import process_config as lithos
from manor.model.names import name_instance
from manor.model.output_page import LINES_MAX, LineFilter, OutputLine, OutputPage, OutputQuery

PAGE_CHARACTERS_MAX: Final = 4 * 2**20
PAGE_WITHIN_S: Final = 3.0
UNFINISHED_AFTER_S: Final = 1.0  # when following, how long a line may wait for its newline


class _Log:
    """The matching lines of one instance."""

    def __init__(self, file: lithos.Written, query: OutputQuery, last: int | None) -> None:
        # Unless lines are filtered, the reader can seek to the end. A line cut by rotation counts twice there.
        seek = None if last is None or query.grep or query.until else last + lithos.PARTS_MAX
        self.reader = lithos.OutputReader(file.path, since=query.since, last=seek)
        self._name, self._query, self._filter = file.name, query, LineFilter(query)
        self._past_until = False
        self._following = False

    def lines(self) -> Iterator[tuple[int, OutputLine | None]]:
        """Yield time and line up to the current end. None follows each block, so that the caller can pause."""
        query = self._query
        while not self._past_until:
            block = self.reader.read_pieces(query.matches if query.grep else None, margin=query.context + 1)
            block = block or self.reader.read_unfinished(UNFINISHED_AFTER_S if self._following else 0)
            if not block:
                break
            for at, text, partial in block:
                if query.until and at > query.until:
                    self._past_until = True
                    break
                if at >= query.since:
                    for line in self._filter.feed(OutputLine(at, self._name, text, partial=partial)):
                        yield line.at, line
            yield 0, None
        self._following = True


class LogSearch:
    """One client's position in the logs of a sandbox."""

    def __init__(self, directory: Path, sandbox: str, query: OutputQuery, *, rotations_kept: int | None) -> None:
        self.resume_at = query.since  # no line before this time is still to be sent
        self.warnings: list[str] = []
        self._directory, self._sandbox, self._query, self._rotations_kept = directory, sandbox, query, rotations_kept
        self._last = query.last  # applies to the first pass only
        self._logs: dict[str, _Log] = {}
        self._pass: Iterator[OutputLine | None] | None = None
        self._truncated = False

    def page(self) -> OutputPage:
        """Return the next lines in time order, without a cursor."""
        files = lithos.output_files(self._directory, self._sandbox)
        self._pass = self._pass or self._read_to_end(files)
        deadline, size, lines = time.monotonic() + PAGE_WITHIN_S, 0, []
        for line in self._pass:
            if line is not None:
                lines.append(line)
                size += len(line.text)
                self.resume_at = line.at
            if len(lines) >= LINES_MAX or size >= PAGE_CHARACTERS_MAX or time.monotonic() >= deadline:
                break
        else:
            self._pass = None
        for name, log in self._logs.items():
            if log.reader.take_gap():
                self.warnings.append(
                    f"{name_instance(name)}: log rotation may have deleted lines before they were read"
                )
        warnings, truncated, self.warnings, self._truncated = self.warnings, self._truncated, [], False
        names = [file.name for file in files]
        return OutputPage(lines, "", truncated, self._pass is not None, warnings, names, filtered=True)

    def _read_to_end(self, files: list[lithos.Written]) -> Iterator[OutputLine | None]:
        last, self._last, started_at = self._last, None, time.time_ns() // 1_000_000
        for file in files:
            if file.name not in self._logs and self._query.selects(file.name):
                self._logs[file.name] = _Log(file, self._query, last)
                self._truncated |= self._logs[file.name].reader.skipped
                self._check_retention(file)
        tails: dict[str, deque[tuple[int, OutputLine]]] = defaultdict(lambda: deque(maxlen=last))
        merged = heapq.merge(*(log.lines() for log in self._logs.values()), key=lambda item: item[0])
        for number, (_, line) in enumerate(merged):
            if line is None or last is None:
                yield line
            else:
                tail = tails[name_instance(line.instance) if self._query.per_instance else ""]
                self._truncated |= len(tail) == last
                tail.append((number, line))
        yield from (line for _, line in heapq.merge(*tails.values()))
        self.resume_at = max(self.resume_at, started_at)

    def _check_retention(self, file: lithos.Written) -> None:
        """Warn if the requested range starts before what log rotation has kept."""
        query = self._query
        if self._rotations_kept is not None and (query.since or query.until or query.grep):
            oldest = lithos.first_time(file.path, self._rotations_kept)
            if oldest is not None and oldest > query.since:
                when = datetime.fromtimestamp(oldest / 1000, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
                has_excerpt = lithos.first_time(file.path, self._rotations_kept + 1) is not None
                kept = "only some lines" if has_excerpt else "nothing"
                self.warnings.append(f"{name_instance(file.name)}: log rotation has kept {kept} older than {when}")
