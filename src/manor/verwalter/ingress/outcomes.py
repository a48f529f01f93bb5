"""Sort a service's requests into successes, errors, and one client's repeats of a failing URL. No I/O.

An error is a repeat if that client's last request for the path failed too, or its last failure there had the same
query. It is none if the path served that client until the service's version changed: then the release broke it.
Nor is it while several clients keep failing where they used to succeed.
"""

from __future__ import annotations

import collections
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

OUTCOMES: Final = ("ok", "error", "repeated", "abandoned")
METRIC: Final = "manor_ingress_outcomes_total"
_VISITS_MAX: Final = 4_096
_SUCCESSES_SAMPLED: Final = 16  # of a batch without errors, which is the case that must stay cheap
_CLIENT_LEFT: Final = b"499"  # nginx's status, if that was before the response
_TOGETHER_S: Final = 10.0
_LABEL_LAG_S: Final = 15.0  # a busy node routes to new instances before its ingress learns their version
_BEFORE_CHANGE_S: Final = 60.0
_CHANGE_S: Final = 5.0  # old instances drain, and nginx buffers its log


@dataclass(slots=True)
class _Visit:
    """How a path has served one client."""

    client: int
    succeeded_at: float = float("-inf")
    failing_since: float | None = None
    failed_query: bytes = b""
    broke_with_release: bool = False  # stays until it succeeds again, whatever the versions do meanwhile


@dataclass(slots=True)
class _Service:
    """A client is cut off if a path that has served it keeps failing."""

    label: str  # its versions, as `v1,v2`
    arrived_at: float = float("inf")  # when the label last gained a version
    changed_at: float = float("inf")
    cut_off_client: int | None = None  # the latest
    cut_off_at: float = float("-inf")
    other_cut_off_at: float = float("-inf")


class OutcomeCounter:
    def __init__(self) -> None:
        self._visits: collections.OrderedDict[int, _Visit] = collections.OrderedDict()
        self._services: dict[str, _Service] = {}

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
            elif words[1] == _CLIENT_LEFT and not words[2].startswith(b"0."):  # it waited for a second or more
                counts[service, "abandoned"] += count
            else:
                counts[service, "ok"] += count
        step = 1 if failed else 1 + len(heads) // _SUCCESSES_SAMPLED
        for head, text in zip(heads[::step], texts[::step], strict=True):
            visit = self._visit(text)
            if head in failed:
                service, query = failed[head]
                counts[service, _classify_failure(self._services[service], visit, query, now)] += 1
                visit.failed_query = query
                visit.failing_since = now if visit.failing_since is None else visit.failing_since
            else:
                visit.succeeded_at = now
                visit.failing_since = None
                visit.broke_with_release = False
        return counts

    def _note_version(self, name: str, label: str, now: float) -> None:
        service = self._services.get(name)
        if service is None:
            self._services[name] = _Service(label)
        elif service.label != label:
            if set(label.split(",")) - set(service.label.split(",")):
                service.arrived_at = now
            service.label = label
            service.changed_at = now

    def _visit(self, text: bytes) -> _Visit:
        words = tuple(text.split(b" ", 4)[1:4])  # the client, the method and the URL without its query
        key = hash(words)
        visit = self._visits.setdefault(key, _Visit(client=hash(words[:1])))
        self._visits.move_to_end(key)
        if len(self._visits) > _VISITS_MAX:
            self._visits.popitem(last=False)
        return visit


def _classify_failure(service: _Service, visit: _Visit, query: bytes, now: float) -> str:
    if visit.failing_since is None:
        return "repeated" if query and query == visit.failed_query else "error"
    if visit.succeeded_at == float("-inf"):
        return "repeated"
    if service.cut_off_client != visit.client:
        service.other_cut_off_at = service.cut_off_at
    service.cut_off_client = visit.client
    service.cut_off_at = now
    worked_until_change = service.arrived_at - _BEFORE_CHANGE_S <= visit.succeeded_at <= service.changed_at + _CHANGE_S
    visit.broke_with_release |= worked_until_change and visit.failing_since >= service.arrived_at - _LABEL_LAG_S
    return "error" if visit.broke_with_release or now - service.other_cut_off_at < _TOGETHER_S else "repeated"
