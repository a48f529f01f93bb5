"""Sort a service's requests into successes, errors, and one client's repeats of a failing URL. No I/O.

An error is a repeat if that client's last request for the path failed too, or its last failure there had the same
query. It is none if the path served that client until the service's version changed: then the release broke it.
Nor is it while several clients keep failing where they used to succeed.

Paths that have served nobody may always have been broken, so a client's requests for all of them count as one path.

The errors of the ingress itself, as during a boot or an outage, say nothing about a page. So a failure can only repeat
one with the same cause, and a success ends the failures of all causes.

This history is lost when the ingress restarts, so the watch overrules it for a service that has stopped serving.
"""

from __future__ import annotations

import collections
from collections.abc import Container, Mapping, Sequence
from typing import Final, TypeVar

from msgspec import Struct, field

from manor.model.ingress.log_lines import CLIENT_LEFT, LoggedRequest, parse_request, sample_requests
from manor.model.ingress.versions import VersionHistory

OUTCOMES: Final = ("ok", "error", "repeated", "abandoned")
METRIC: Final = "manor_ingress_outcomes_total"
# Those of the `ok` requests that got a 4xx response.
REFUSALS_METRIC: Final = "manor_ingress_refusals_total"
_VISITS_MAX: Final = 4_096
_PATHS_MAX: Final = 4_096
# So many new paths must have served a client, to show that such paths usually do.
_NEW_PATHS_MIN: Final = 20
# A new path's failure after a longer pause is no repeat.
_WALK_PAUSE_S: Final = 60.0
_ABANDONED_AFTER_S: Final = 1.0
_TOGETHER_S: Final = 10.0
T = TypeVar("T")


class _Streak(Struct):
    """Failures with one cause and no success between them. Once a release is blamed, later versions change nothing."""

    since: float
    broke_with_release: bool = False


class _Visit(Struct):
    """How a path has served one client. The cause of the service's own errors is empty."""

    succeeded_at: float = float("-inf")
    streaks_by_cause: dict[bytes, _Streak] = field(default_factory=dict)
    failed_cause_and_query: tuple[bytes, bytes] | None = None

    def record_success(self, began_at: float) -> None:
        self.succeeded_at = max(self.succeeded_at, began_at)
        self.streaks_by_cause.clear()


class _Walk(_Visit):
    """How the paths of a service that had served nobody have served one client."""

    successes: int = 0
    failed_at: float = float("-inf")


class _Service(Struct):
    """A service's versions, and the last two clients that it has cut off.

    A client is cut off if a path that has served it keeps failing.
    """

    versions: VersionHistory = field(default_factory=VersionHistory)
    cut_off_client: bytes | None = None
    cut_off_at: float = float("-inf")
    other_cut_off_at: float = float("-inf")


class OutcomeCounter:
    def __init__(self) -> None:
        self._visits: collections.OrderedDict[int, _Visit] = collections.OrderedDict()
        self._walks: collections.OrderedDict[int, _Walk] = collections.OrderedDict()
        self._served_paths: collections.OrderedDict[int, None] = collections.OrderedDict()
        self._services: dict[str, _Service] = collections.defaultdict(_Service)

    def count(
        self,
        heads: Sequence[bytes],
        texts: Sequence[bytes],
        versions: Mapping[str, str],
        now: float,
        in_maintenance: Container[str] = (),
    ) -> collections.Counter[tuple[str, str]]:
        """Count a batch of log lines by service and outcome. A head is `ROLE/DAEMON STATUS SECONDS [QUERY]`."""
        counts = collections.Counter[tuple[str, str]]()
        failed_heads = set()
        for head, count in collections.Counter(heads).items():
            request = parse_request(head)
            if request is None:
                continue
            self._services[request.service].versions.record(versions.get(request.service, ""), now)
            if request.status.startswith(b"5"):
                failed_heads.add(head)
            elif request.status == CLIENT_LEFT and request.seconds >= _ABANDONED_AFTER_S:
                counts[request.service, "abandoned"] += count
            else:
                counts[request.service, "ok"] += count
        for request in sample_requests(heads, texts, failed_heads):
            if request.service in in_maintenance or request.status == CLIENT_LEFT:
                continue
            if request.status.startswith(b"5"):
                counts[request.service, self._record_failure(request, now)] += 1
            else:
                self._record_success(request, now)
        return counts

    def _record_success(self, request: LoggedRequest, now: float) -> None:
        # An old instance may finish a request long after the version has changed.
        began_at = now - request.seconds
        visit = self._visit(request)
        if self._is_new_path(request, visit):
            walk = self._walk(request)
            walk.successes += 1
            if walk.successes >= _NEW_PATHS_MIN:
                walk.record_success(began_at)
        visit.record_success(began_at)
        _remember(self._served_paths, _path_key(request), None, _PATHS_MAX)

    def _record_failure(self, request: LoggedRequest, now: float) -> str:
        """Return the request's outcome."""
        service = self._services[request.service]
        visit = self._visit(request)
        is_new_path = self._is_new_path(request, visit)
        outcome = _extend_streak(service, visit, request, now)
        visit.failed_cause_and_query = request.cause, request.query
        if not is_new_path:
            return outcome
        walk = self._walk(request)
        if now - walk.failed_at > _WALK_PAUSE_S:
            walk.streaks_by_cause.clear()
        walk.failed_at = now
        return _extend_streak(service, walk, request, now)

    def _is_new_path(self, request: LoggedRequest, visit: _Visit) -> bool:
        return _path_key(request) not in self._served_paths and request.cause not in visit.streaks_by_cause

    def _visit(self, request: LoggedRequest) -> _Visit:
        return _remember(self._visits, hash((request.client, request.method, request.url)), _Visit(), _VISITS_MAX)

    def _walk(self, request: LoggedRequest) -> _Walk:
        return _remember(self._walks, hash((request.service, request.client)), _Walk(), _VISITS_MAX)


def count_refusals(heads: Mapping[bytes, int]) -> collections.Counter[str]:
    """Count the 4xx responses of each service. `heads` says how often each head occurs."""
    refusals = collections.Counter[str]()
    for head, count in heads.items():
        request = parse_request(head)
        if request is not None and request.status.startswith(b"4") and request.status != CLIENT_LEFT:
            refusals[request.service] += count
    return refusals


def _path_key(request: LoggedRequest) -> int:
    return hash((request.method, request.url))


def _remember(recent: collections.OrderedDict[int, T], key: int, default: T, limit: int) -> T:
    """Return the key's entry in an LRU cache, adding `default` if it has none."""
    entry = recent.setdefault(key, default)
    recent.move_to_end(key)
    if len(recent) > limit:
        recent.popitem(last=False)
    return entry


def _extend_streak(service: _Service, visit: _Visit, request: LoggedRequest, now: float) -> str:
    """Add a failure to the streak of its cause, and return its outcome."""
    streak = visit.streaks_by_cause.get(request.cause)
    if streak is None:
        visit.streaks_by_cause[request.cause] = _Streak(since=now)
        is_same_query = request.query and (request.cause, request.query) == visit.failed_cause_and_query
        return "repeated" if is_same_query else "error"
    if visit.succeeded_at == float("-inf"):
        return "repeated"
    if service.cut_off_client != request.client:
        service.other_cut_off_at = service.cut_off_at
    service.cut_off_client = request.client
    service.cut_off_at = now
    streak.broke_with_release |= service.versions.broke_with_release(visit.succeeded_at, streak.since)
    return "error" if streak.broke_with_release or now - service.other_cut_off_at < _TOGETHER_S else "repeated"
