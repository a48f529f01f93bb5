"""Reach the verdict of a trial from what a container's processes show over time."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from manor.host.databases.detection.running import RunningServer
from manor.host.databases.engines import memory_of
from manor.lithos.stores.ledger import Expected, Trial
from manor.lithos.stores.snapshots import SnapshotReads
from manor.lithos.stores.trial import is_left_behind, loads_data
from manor.lithos.stores.usage import one_process_each


@dataclass(slots=True)
class Judge:
    """One container's trial in progress.

    Attributes:
        found: the engines whose data is accounted for.
        is_loading: when last observed, a server had yet to show what it loads.
    """

    trial: Trial
    reads: SnapshotReads | None
    unused: Collection[str]
    found: set[str] = field(default_factory=set)
    is_loading: bool = False

    @property
    def has_passed(self) -> bool:
        return all(expected.store.engine in self.found for expected in self.trial.expected)

    def observe(self, servers: Sequence[RunningServer], *, is_final: bool, is_overdue: bool) -> str | None:
        """Return which server has started empty, and where the data is. Raises OSError.

        Args:
            is_final: clients could connect. Until then an empty server may be a step of an upgrade.
            is_overdue: the old engine is no longer awaited, so a server of another one stands in for it.
        """
        empty = []
        self.is_loading = False
        for server in one_process_each(servers):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it has exited
                has_loaded = loads_data(self.trial, server, self.reads)
                if has_loaded:
                    self.found.add(server.engine.name)
                elif has_loaded is None:
                    self.is_loading = True
                else:
                    empty.append((server.engine.name, _describe_start(server)))
        for expected in self.trial.expected if is_final else ():
            engine = expected.store.engine
            for name, start in empty:
                if engine in self.found or not (name == engine or (is_overdue and self._replaces(name))):
                    continue
                if is_left_behind(expected, self.unused):
                    leftover = "" if memory_of(name) else " (the new one is unused, and you can delete it)"
                    return f"{start}, but its data is in {_describe_data(expected)}{leftover}"
                self.found.add(engine)
        return None

    def _replaces(self, engine: str) -> bool:
        """Return whether a server of this engine is new to the service. One in memory may just be its cache."""
        return not memory_of(engine) and all(expected.store.engine != engine for expected in self.trial.expected)

    def close(self) -> None:
        if self.reads is not None:
            self.reads.close()


def _describe_start(server: RunningServer) -> str:
    if server.engine.memory is not None:
        directory = ascii(os.readlink(f"/proc/{server.pid}/cwd"))[1:-1]
        if os.statvfs(f"/proc/{server.pid}/cwd").f_flag & os.ST_RDONLY:
            return f"{server.engine.name} cannot save to {directory}, which is read-only"
        kind = "append-only file" if server.open_log() else "snapshot"
        return f"{server.engine.name} found no current {kind} in {directory}"
    place = f" in {ascii(os.readlink(f'/proc/{server.pid}/cwd'))[1:-1]}" if server.engine.enters_directory else ""
    return f"{server.engine.name} created a new database{place}"


def _describe_data(expected: Expected) -> str:
    if expected.content is None:
        return expected.store.describe(node=expected.node)
    return expected.store.describe(ascii(expected.content.entry)[1:-1])
