"""Sort a service's requests into successes, errors, and one client's repeats of a failing URL. No I/O.

An error is a repeat if that client's last request for the path failed too, or its last failure there had the same
query. It is none if the path served that client until the service's version changed: then the release broke it.
Nor is it while several clients keep failing where they used to succeed.

Paths that have served nobody may always have been broken, so a client's requests for all of them count as one path.
"""

from __future__ import annotations

import collections
from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, TypeVar

OUTCOMES: Final = ("ok", "error", "repeated", "abandoned")
METRIC: Final = "manor_ingress_outcomes_total"
_VISITS_MAX: Final = 4_096
_PATHS_MAX: Final = 4_096
_NEW_PATHS_MIN: Final = 20  # that must have served a client, to show that such paths usually do
_WALK_PAUSE_S: Final = 60.0  # a failure after a longer pause is no repeat
_SUCCESSES_SAMPLED: Final = 16  # of a batch without errors, which is the case that must stay cheap
_CLIENT_LEFT: Final = b"499"  # nginx's status, if that was before the response
_TOGETHER_S: Final = 10.0
_LABEL_LAG_S: Final = 15.0  # a busy node routes to new instances before its ingress learns their version
_BEFORE_CHANGE_S: Final = 60.0
_CHANGE_S: Final = 5.0  # old instances drain, and nginx buffers its log
T = TypeVar("T")


@dataclass(slots=True)
class _Visit:
    """How a path has served one client."""

    client: int
    succeeded_at: float = float("-inf")
    failing_since: float | None = None
    failed_query: bytes = b""
    broke_with_release: bool = False  # stays until it succeeds again, whatever the versions do meanwhile
    saw_maintenance: bool = False  # since its last success, which is no older for that

    def record_success(self, now: float) -> None:
        self.succeeded_at = now
        self.failing_since = None
        self.broke_with_release = False
        self.saw_maintenance = False

    def record_failure(self, query: bytes, now: float) -> None:
        self.failed_query = query
        if self.failing_since is None:
            self.failing_since = now


@dataclass(slots=True)
class _Walk(_Visit):
    """How the paths of a service that had served nobody have served one client."""

    successes: int = 0
    failed_at: float = float("-inf")


@dataclass(slots=True)
class _Service:
    """A service's version, and the clients that it has cut off.

    A client is cut off if a path that has served it keeps failing.
    """

    label: str  # its versions, as `v1,v2`
    arrived_at: float = float("inf")  # when the label last gained a version
    changed_at: float = float("inf")
    cut_off_client: int | None = None  # the latest
    cut_off_at: float = float("-inf")
    other_cut_off_at: float = float("-inf")


class OutcomeCounter:
    def __init__(self) -> None:
        self._visits: collections.OrderedDict[int, _Visit] = collections.OrderedDict()
        self._walks: collections.OrderedDict[int, _Walk] = collections.OrderedDict()
        self._served_paths: collections.OrderedDict[int, None] = collections.OrderedDict()
        self._services: dict[str, _Service] = {}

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
            request = tuple(text.split(b" ", 4)[1:4])  # the client, the method and the URL without its query
            visit = _remember(self._visits, hash(request), _Visit(client=hash(request[:1])), _VISITS_MAX)
            path = hash(request[1:])
            is_new_path = path not in self._served_paths and visit.failing_since is None
            if head in failed:
                service, query = failed[head]
                if service in in_maintenance:
                    visit.saw_maintenance = True
                    continue
                if is_new_path:
                    outcome = _classify_walk(self._services[service], self._walk(head, visit.client), now)
                else:
                    outcome = _classify_failure(self._services[service], visit, query, now)
                counts[service, outcome] += 1
                visit.record_failure(query, now)
                continue
            visit.record_success(now)
            _remember(self._served_paths, path, None, _PATHS_MAX)
            if is_new_path:
                walk = self._walk(head, visit.client)
                walk.successes += 1
                if walk.successes >= _NEW_PATHS_MIN:
                    walk.record_success(now)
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

    def _walk(self, head: bytes, client: int) -> _Walk:
        service = head.partition(b" ")[0]
        return _remember(self._walks, hash((service, client)), _Walk(client=client), _VISITS_MAX)


def _remember(recent: collections.OrderedDict[int, T], key: int, default: T, limit: int) -> T:
    """Return the key's entry in an LRU cache, adding `default` if it has none."""
    entry = recent.setdefault(key, default)
    recent.move_to_end(key)
    if len(recent) > limit:
        recent.popitem(last=False)
    return entry


def _classify_walk(service: _Service, walk: _Walk, now: float) -> str:
    """Record the failure of a path that has served nobody, and return its outcome."""
    if now - walk.failed_at > _WALK_PAUSE_S:
        walk.failing_since = None
    outcome = _classify_failure(service, walk, b"", now)
    walk.record_failure(b"", now)
    walk.failed_at = now
    return outcome


def _classify_failure(service: _Service, visit: _Visit, query: bytes, now: float) -> str:
    if visit.failing_since is None:
        return "repeated" if query and query == visit.failed_query else "error"
    if visit.succeeded_at == float("-inf"):
        return "repeated"
    if service.cut_off_client != visit.client:
        service.other_cut_off_at = service.cut_off_at
    service.cut_off_client = visit.client
    service.cut_off_at = now
    worked_lately = visit.saw_maintenance or service.arrived_at - _BEFORE_CHANGE_S <= visit.succeeded_at
    worked_until_change = worked_lately and visit.succeeded_at <= service.changed_at + _CHANGE_S
    visit.broke_with_release |= worked_until_change and visit.failing_since >= service.arrived_at - _LABEL_LAG_S
    return "error" if visit.broke_with_release or now - service.other_cut_off_at < _TOGETHER_S else "repeated"
