"""Each node's history of releases: when they ran, and how they ended.

A schedule holds only the latest events, because it is sent to every node. Nodes append those to
`history/releases.jsonl`, and fetch from a peer what happened while they were away.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import logging
import random
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Final

import aiohttp
import msgspec

from manor.host.kernel.clock import settled_time
from manor.host.kernel.files import write_whole
from manor.model.role_state import read_role_state
from manor.model.views.events import ReleaseEvent, events_in
from manor.verwalter.election.network import Peers
from manor.verwalter.election.node import Node

log = logging.getLogger(__name__)

PATH: Final = "/v1/release_log"
# This limit applies to each role. A deployment has three or four events.
EVENTS_MAX: Final = 3_000
REMOVED_KEPT_MS: Final = 30 * 86_400_000
FIRST_SYNC_AFTER_S: Final = 10.0
SYNC_EVERY_S: Final = 60.0
SYNC_WITHIN_S: Final = 10.0

# An entry is the name of a role and one of its events.
Entry = tuple[str, ReleaseEvent]


class ReleaseLog:
    def __init__(self, path: Path) -> None:
        self._path = path
        # The lists are replaced instead of changed, because other threads read them.
        self._events: dict[str, list[ReleaseEvent]] = {}
        self._states: Mapping[str, Any] = {}
        self._is_stored = True
        lines = []
        # A new node has no file, and the peers can supply what an unreadable file had.
        with contextlib.suppress(OSError):
            lines = path.read_bytes().splitlines()
        entries = []
        for line in lines:
            # A crash may have truncated a line.
            with contextlib.suppress(msgspec.MsgspecError, UnicodeDecodeError):
                entries.append(msgspec.json.decode(line, type=Entry))
        self._merge(entries)
        self._lines = len(lines)

    def events(self, role: str) -> list[ReleaseEvent]:
        """Return a role's events, oldest first."""
        return self._events.get(role, [])

    def entries(self) -> list[Entry]:
        return [(role, event) for role, events in sorted(self._events.items()) for event in events]

    def digest(self) -> str:
        return hashlib.sha256(msgspec.json.encode([(role, event.key) for role, event in self.entries()])).hexdigest()

    def record(self, schedule: Mapping[str, Any]) -> None:
        """Note the events of a schedule that this node has adopted."""
        states = schedule.get("state")
        if not isinstance(states, Mapping):
            return
        entries: list[Entry] = []
        for role, state in states.items():
            if state is not self._states.get(role) and state != self._states.get(role):
                # The cluster's state and a custom scheduler's state may not decode as a role's.
                with contextlib.suppress(msgspec.ValidationError):
                    entries += [(role, event) for event in events_in(read_role_state(state))]
        self._states = states
        self.add(entries)

    def add(self, entries: Iterable[Entry]) -> None:
        new = self._merge(entries)
        if not new:
            return
        kept = sum(map(len, self._events.values()))
        try:
            if self._is_stored and self._lines < 2 * kept:
                with self._path.open("ab") as file:
                    file.write(_encode(new))
                self._lines += len(new)
            else:
                write_whole(self._path, _encode(self.entries()))
                self._lines = kept
        except OSError as error:
            # A warning is enough, because storing the schedule reports a failing disk.
            log.warning("release.unrecorded reason=%s", error)
            self._is_stored = False
        else:
            self._is_stored = True

    def _merge(self, entries: Iterable[Entry]) -> list[Entry]:
        """Return the entries that are new, and recent enough to keep."""
        by_role: dict[str, list[ReleaseEvent]] = {}
        for role, event in entries:
            by_role.setdefault(role, []).append(event)
        new = []
        for role, events in by_role.items():
            known = {event.key: event for event in self.events(role)}
            merged = {event.key: event for event in events} | known
            kept = [merged[key] for key in sorted(merged)[-EVENTS_MAX:]]
            if kept[-1].kind == "removed" and kept[-1].at < settled_time() * 1000 - REMOVED_KEPT_MS:
                kept = kept[-1:]
            self._events[role] = kept
            new += [(role, event) for event in kept if event.key not in known]
        return new

    async def sync(self, node: Node, peers: Peers) -> None:
        """Merge the log of a random peer now and then, until cancelled."""
        await asyncio.sleep(FIRST_SYNC_AFTER_S)
        while True:
            peer = random.choice(sorted(node.membership.responsive)) if node.membership.responsive else None
            if peer is not None and peers.cluster_keys is not None and (address := node.api_address(peer)):
                # After a failure, the next round tries again.
                with contextlib.suppress(aiohttp.ClientError, OSError, msgspec.MsgspecError):
                    await self._fetch(peers, peer, address)
            await asyncio.sleep(SYNC_EVERY_S)

    async def _fetch(self, peers: Peers, peer: str, address: str) -> None:
        path = f"{PATH}?unless={self.digest()}"
        async with asyncio.timeout(SYNC_WITHIN_S), peers.request("GET", address, path, to=peer) as response:
            if response.status == 200:
                self.add(msgspec.json.decode(await response.read(), type=list[Entry]))


def _encode(entries: Iterable[Entry]) -> bytes:
    """Encode entries as JSON lines. The newline comes first: it ends a line that a crash cut."""
    return b"".join(b"\n" + msgspec.json.encode(entry) for entry in entries)
