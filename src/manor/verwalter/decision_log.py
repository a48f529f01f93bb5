"""Search the scheduling decisions that this node knows about.

A leader stores its own rounds in full (`scheduler/history.py`). In addition every node appends a line to
`history/adopted.jsonl` for each schedule that it adopts, so that the history has no gap while a former leader is down.
"""

from __future__ import annotations

import contextlib
import logging
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Final

import msgspec

from manor.host.kernel.files import write_whole
from manor.model.responses import Decision
from manor.model.schedule import Envelope
from manor.verwalter.scheduler.history import INDEX

log = logging.getLogger(__name__)

ADOPTED: Final = "adopted.jsonl"
ADOPTED_BYTES_MAX: Final = 2 << 20  # then the older half is dropped


@dataclass(frozen=True, slots=True, kw_only=True)
class Search:
    since: int = 0
    until: int | None = None
    role: str = ""
    host: str = ""
    text: str = ""
    idle: bool = False  # include rounds that changed nothing

    def matches(self, decision: Decision) -> bool:
        if decision.at < self.since or (self.until is not None and decision.at > self.until):
            return False
        words = "\n".join([*decision.changes, decision.error or ""])
        if not (self.idle or words or decision.nodes):
            return False
        if self.role and not any(line.startswith(f"{self.role}:") for line in decision.changes):
            return False
        if self.host and self.host not in decision.nodes and self.host not in re.split(r"[^\w.-]+", words):
            return False
        return self.text.casefold() in words.casefold()


class DecisionLog:
    def __init__(self, directory: Path, hostname: str) -> None:
        self._directory, self._hostname = directory, hostname
        self._last: Envelope | None = None

    def record(self, envelope: Envelope, leader: str) -> None:
        """Note a schedule that this node has adopted."""
        before, self._last = self._last or envelope, envelope
        old, new = (schedule.data.get("nodes") or {} for schedule in (before, envelope))
        nodes = sorted(
            host
            for host in old.keys() | new.keys()
            if old.get(host) is not new.get(host) and old.get(host) != new.get(host)
        )
        if not nodes and not envelope.changes:
            return
        at, path = envelope.timestamp, self._directory / ADOPTED
        entry = Decision(id=str(at), at=at, changes=[*envelope.changes], leader=leader, nodes=nodes, has_details=False)
        try:
            with path.open("ab", buffering=0) as file:
                file.write(b"\n" + msgspec.json.encode(entry))  # the newline first: it ends a line that a crash cut
                is_full = file.tell() > ADOPTED_BYTES_MAX
            if is_full:
                write_whole(path, path.read_bytes()[-ADOPTED_BYTES_MAX // 2 :].partition(b"\n")[2])
        except OSError as error:  # storing the schedule itself reports a failing disk
            log.warning("decision.unrecorded reason=%s", error)

    def has_rounds(self) -> bool:
        return (self._directory / INDEX).exists()

    def search(self, search: Search, count: int) -> list[Decision]:
        """Return the newest `count` matches. Blocks."""
        adopted = {decision.at: decision for decision in self._read(ADOPTED, search.since)}

        def own_rounds() -> Iterator[Decision]:
            for decision in self._read(INDEX, search.since):
                nodes = adopted[decision.at].nodes if decision.at in adopted else []
                yield msgspec.structs.replace(decision, leader=self._hostname, nodes=nodes)

        sources = (own_rounds(), adopted.values())
        return merge(decision for source in sources for decision in islice(filter(search.matches, source), count))[
            :count
        ]

    def _read(self, name: str, since: int) -> Iterator[Decision]:
        try:
            lines = (self._directory / name).read_bytes().splitlines()
        except FileNotFoundError:
            return
        for line in reversed(lines):
            with contextlib.suppress(msgspec.MsgspecError, UnicodeDecodeError):  # cut by a crash
                decision = msgspec.json.decode(line, type=Decision)
                if decision.at < since - 3_600_000:  # leaders on two sides of a partition may be out of order
                    return
                yield decision


def merge(decisions: Iterable[Decision]) -> list[Decision]:
    """Sort newest first, without duplicates. A leader's own record replaces the notes of its followers."""
    unique = {decision.id: decision for decision in decisions}.values()
    detailed = {decision.at for decision in unique if decision.has_details}
    return sorted(
        (decision for decision in unique if decision.has_details or decision.at not in detailed),
        key=lambda decision: -decision.at,
    )
