"""Get schedules onto the disk without blocking heartbeats, and tell when a majority of the nodes has done so."""

from __future__ import annotations

import asyncio
import contextlib
import tempfile
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final

from manor.model.reports import Reports
from manor.model.schedule import Envelope
from manor.verwalter.election.leader_election import needed_votes
from manor.verwalter.election.node import Node
from manor.verwalter.storage import Storage

RETRY_S: Final = 1.0
MAJORITY_WITHIN_S: Final = 20.0
MAJORITY_POLL_S: Final = 0.02
PROBE_BYTES: Final = 65_536


class ScheduleSyncer:
    """Syncs the newest adopted schedule, then passes its hash to `synced`."""

    def __init__(self, storage: Storage, synced: Callable[[str], None]) -> None:
        self._storage, self._synced = storage, synced
        self._wanted: Envelope | None = None
        self._changed = asyncio.Event()

    def want(self, envelope: Envelope) -> None:
        self._wanted = envelope
        self._changed.set()

    async def run(self) -> None:
        """Sync each newly adopted schedule to disk, retrying failures, until cancelled."""
        while await self._changed.wait():
            self._changed.clear()
            envelope = self._wanted
            assert envelope is not None
            try:
                await asyncio.to_thread(self._storage.sync_schedule, envelope)
            except OSError:  # the node reports the failed write, and repeats it
                await asyncio.sleep(RETRY_S)
                self._changed.set()
            else:
                self._synced(envelope.hash)


async def wait_for_majority(node: Node, reports: Reports) -> bool:
    """Wait until a majority stores the leader's current schedule, or a later one.

    Return False on timeout, or if this node stops leading.
    """
    if node.settings.allow_minority_cluster:
        return True
    deadline, term = time.monotonic() + MAJORITY_WITHIN_S, node.leads_since
    hashes: set[str] = set()
    while node.transport.owned is not None and node.leads_since == term and time.monotonic() < deadline:
        hashes.add(node.transport.owned.hash)
        holders = sum(report.schedule in hashes for report in reports.latest.values())
        if holders >= needed_votes(1 + len(node.membership.known)):
            return True
        await asyncio.sleep(MAJORITY_POLL_S)
    return False


def are_writable(directories: Iterable[Path]) -> bool:
    with contextlib.suppress(OSError):
        for directory in directories:
            with tempfile.TemporaryFile(dir=directory) as file:
                file.write(bytes(PROBE_BYTES))
        return True
    return False
