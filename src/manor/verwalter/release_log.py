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
EVENTS_MAX: Final = 3_000  # of a role; a deployment has three or four
REMOVED_KEPT_MS: Final = 30 * 86_400_000
FIRST_SYNC_AFTER_S: Final = 10.0
SYNC_EVERY_S: Final = 60.0
SYNC_WITHIN_S: Final = 10.0

Entry = tuple[str, ReleaseEvent]  # with its role


class ReleaseLog:
    def __init__(self, path: Path) -> None:
        self._path = path
        self._events: dict[str, list[ReleaseEvent]] = {}  # replaced, never changed: threads read the lists
        self._states: Mapping[str, Any] = {}
        self._is_stored = True
        lines = []
        with contextlib.suppress(OSError):  # a new node; the peers have what an unreadable file had
            lines = path.read_bytes().splitlines()
        entries = []
        for line in lines:
            with contextlib.suppress(msgspec.MsgspecError, UnicodeDecodeError):  # cut by a crash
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
                with contextlib.suppress(msgspec.ValidationError):  # the cluster's state, or a custom scheduler's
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
        except OSError as error:  # storing the schedule itself reports a failing disk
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
                with contextlib.suppress(aiohttp.ClientError, OSError, msgspec.MsgspecError):  # the next one will do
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
