"""Sort a service's requests into successes, errors, and one client's repeats of a failing URL. No I/O.

An error is a repeat if that client's last request for the path failed too, or its last failure there had the same
query. It is none if the path served that client until the service's version changed: then the release broke it.
"""

from __future__ import annotations

import collections
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

OUTCOMES: Final = ("ok", "error", "repeated")
METRIC: Final = "manor_ingress_outcomes_total"
_VISITS_MAX: Final = 4_096
_SUCCESSES_SAMPLED: Final = 16  # of a batch without errors, which is the case that must stay cheap
_BEFORE_CHANGE_S: Final = 60.0
_CHANGE_S: Final = 5.0  # old instances drain, and nginx buffers its log


@dataclass(slots=True)
class _Visit:
    """How a path has served one client."""

    succeeded_at: float = float("-inf")
    failing_since: float | None = None
    failed_query: bytes = b""


class OutcomeCounter:
    def __init__(self) -> None:
        self._visits: collections.OrderedDict[int, _Visit] = collections.OrderedDict()
        self._versions: dict[str, tuple[str, float]] = {}  # service -> its version label, and since when

    def count(
        self, heads: Sequence[bytes], texts: Sequence[bytes], versions: Mapping[str, str], now: float
    ) -> collections.Counter[tuple[str, str]]:
        """Count a batch of log lines by service and outcome. A head is `ROLE/DAEMON STATUS SECONDS [QUERY]`."""
        counts = collections.Counter[tuple[str, str]]()
        failed: dict[bytes, tuple[str, bytes]] = {}
        for head, count in collections.Counter(heads).items():
            words = head.split()
            if len(words) < 3:
                continue
            service = words[0].decode(errors="replace")
            self._note_version(service, versions.get(service, ""), now)
            if words[1].startswith(b"5"):
                failed[head] = service, b"".join(words[3:])
            else:
                counts[service, "ok"] += count
        step = 1 if failed else 1 + len(heads) // _SUCCESSES_SAMPLED
        for head, text in zip(heads[::step], texts[::step], strict=True):
            visit = self._visit(text)
            if head in failed:
                service, query = failed[head]
                counts[service, "repeated" if self._is_repeat(service, visit, query) else "error"] += 1
                visit.failed_query = query
                visit.failing_since = now if visit.failing_since is None else visit.failing_since
            else:
                visit.succeeded_at = now
                visit.failing_since = None
        return counts

    def _note_version(self, service: str, version: str, now: float) -> None:
        if service not in self._versions:
            self._versions[service] = version, float("inf")
        elif self._versions[service][0] != version:
            self._versions[service] = version, now

    def _visit(self, text: bytes) -> _Visit:
        key = hash(tuple(text.split(b" ", 4)[1:4]))  # the client, the method and the URL without its query
        visit = self._visits[key] = self._visits.pop(key, None) or _Visit()
        if len(self._visits) > _VISITS_MAX:
            self._visits.popitem(last=False)
        return visit

    def _is_repeat(self, service: str, visit: _Visit, query: bytes) -> bool:
        changed_at = self._versions[service][1]
        if visit.failing_since is None:
            return bool(query) and query == visit.failed_query
        worked_until_change = changed_at - _BEFORE_CHANGE_S <= visit.succeeded_at <= changed_at + _CHANGE_S
        return not worked_until_change or visit.failing_since < changed_at - _CHANGE_S
