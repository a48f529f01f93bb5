"""The PromQL queries of a watch, and their results as counts by daemon.

Each covers a fixed period, which may end in the future. So its text, and with it the schedule, stays the same from
round to round, and a new leader gets the same counts.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from manor.model.ingress.hangs import HUNG, STALLED
from manor.model.ingress.outcomes import METRIC, REFUSALS_METRIC
from manor.model.role_state import Baseline, Watch
from manor.model.rules.role import RoleRound
from manor.model.schedule import OPTIONAL_QUERY
from manor.model.verdict import LASTING_MS, Counts

SAMPLE_MS: Final = 2_000  # cantal's interval
_JUST_BEFORE_MS: Final = 10_000
# The old instances' last responses are counted a little after the update.
_DRAIN_MS: Final = 5_000
_STRIDE_MS: Final = 600_000  # a long watch looks back between one and two of these


class _Period(NamedTuple):
    since: int
    until: int

    def __str__(self) -> str:
        return f"[{self.until - self.since}ms] @ {self.until / 1000:.3f}"


def watch_queries(role: RoleRound) -> dict[str, str]:
    watch = role.state.watch
    if watch is not None and (since := after_rollback_ts(role, watch)) is not None:
        return _outcomes(role, since)
    if watch is None or watch.verdict.outcome != "watching":
        return {}
    queries = _current(role, watch) | _confirming(role, watch) | _after_update(role, watch)
    if watch.baseline.counts is None:
        whole, last = _baseline(role, watch.baseline)
        queries |= whole | last
    return queries


def measure_baseline(role: RoleRound, baseline: Baseline) -> None:
    """Store the old release's counts, once all nodes have given them."""
    whole, last = (_read(role, queries, None) for queries in _baseline(role, baseline))
    if whole is not None and last is not None and role.now >= baseline.until_ts + 2 * SAMPLE_MS:
        baseline.counts = whole
        baseline.just_before = {daemon: counts for daemon, counts in last.items() if counts.requests}


def current_counts(role: RoleRound, watch: Watch) -> dict[str, Counts] | None:
    """Return the release's counts so far; None if metrics are missing."""
    return _read(role, _current(role, watch), watched_slot(role, watch)) or None


def counts_since_suspicion(role: RoleRound, watch: Watch) -> dict[str, Counts]:
    """Return the counts since a suspicion arose, or was last confirmed."""
    return _read(role, _confirming(role, watch), watched_slot(role, watch)) or {}


def counts_after_update(role: RoleRound, watch: Watch) -> dict[str, Counts]:
    """Return the counts of the requests that only the new release can have got."""
    return _read(role, _after_update(role, watch), None) or {}


def after_update_ts(watch: Watch) -> int | None:
    """Return since when `counts_after_update` counts; None during the update or a pause."""
    if watch.requests_ts is None or watch.verdict.until is None:
        return None
    updated_ts = watch.verdict.until - watch.settings.seconds * 1000
    return max(watch.requests_ts, updated_ts + _DRAIN_MS)


def after_rollback_ts(role: RoleRound, watch: Watch) -> int | None:
    """Return since when the restored release is counted, during the minute after the watch's rollback."""
    if watch.returned_ts is None or role.state.update is not None or role.state.version != watch.verdict.fallback:
        return None
    since = watch.returned_ts + _DRAIN_MS
    return since if role.now < since + LASTING_MS else None


def counts_after_rollback(role: RoleRound, since: int) -> dict[str, Counts]:
    return _read(role, _outcomes(role, since), role.state.slot) or {}


def hanging_daemons(role: RoleRound, since: int | None, outcomes: Sequence[str] = (HUNG, STALLED)) -> set[str]:
    """Return the daemons that have left probes unanswered since a moment that the watch queries."""
    if since is None:
        return set()
    totals = _totals(role, _requests(role, _open_period(role, since)), None) or {}
    return {daemon for daemon, total in totals.items() if any(total[outcome] for outcome in outcomes)}


def counted_ms(role: RoleRound, since: int) -> int:
    return max(SAMPLE_MS, role.now - _open_period(role, since).since)


def watched_slot(role: RoleRound, watch: Watch) -> str:
    update = role.state.update
    return update.target if update is not None and role.incoming_version == watch.verdict.version else role.state.slot


def _baseline(role: RoleRound, baseline: Baseline) -> tuple[dict[str, str], dict[str, str]]:
    whole = _Period(baseline.since_ts, baseline.until_ts)
    last = _Period(max(whole.since, whole.until - _JUST_BEFORE_MS), whole.until + SAMPLE_MS // 2)
    return _requests(role, whole) | _crashes(role, whole), _requests(role, last)


def _current(role: RoleRound, watch: Watch) -> dict[str, str]:
    requests = {} if watch.requests_ts is None else _requests(role, _open_period(role, watch.requests_ts))
    crashes = {} if watch.crashes_ts is None else _crashes(role, _open_period(role, watch.crashes_ts))
    return requests | crashes


def _confirming(role: RoleRound, watch: Watch) -> dict[str, str]:
    return {} if watch.step_ts is None else _outcomes(role, watch.step_ts)


def _outcomes(role: RoleRound, since: int) -> dict[str, str]:
    period = _open_period(role, since)
    return _requests(role, period) | _crashes(role, period)


def _after_update(role: RoleRound, watch: Watch) -> dict[str, str]:
    since = after_update_ts(watch)
    return {} if since is None else _requests(role, _open_period(role, since))


def _open_period(role: RoleRound, since: int) -> _Period:
    until = since + _STRIDE_MS * (1 + max(0, role.now - since) // _STRIDE_MS)
    return _Period(max(since, until - 2 * _STRIDE_MS), until)


def _requests(role: RoleRound, period: _Period) -> dict[str, str]:
    selector = f'{{role="{role.name}",sandbox=""}}'  # a container's own series have a sandbox
    outcomes = f"sum by (daemon, outcome) (increase({METRIC}{selector}{period}))"
    refusals = f"sum by (daemon) (increase({REFUSALS_METRIC}{selector}{period}))"
    query = f'{outcomes} or label_replace({refusals}, "outcome", "refused", "daemon", ".*")'
    return {_name(role, "requests", period): query}


def _crashes(role: RoleRound, period: _Period) -> dict[str, str]:
    parts = []
    for outcome in ("crashes", "oom_kills"):
        total = f'sum by (process) (increase(lithos_{outcome}_total{{sandbox="{role.sandbox}"}}{period}))'
        parts.append(f'label_replace({total}, "outcome", "{outcome}", "process", ".*")')
    return {_name(role, "crashes", period): " or ".join(parts)}


def _name(role: RoleRound, kind: str, period: _Period) -> str:
    """Return a query's name. It includes the period, so that a new period cannot get the previous one's result."""
    return f"{OPTIONAL_QUERY}{role.name}.{kind}.{period.since}.{period.until}"


def _totals(role: RoleRound, queries: dict[str, str], slot: str | None) -> dict[str, Counter[str]] | None:
    """Return each daemon's outcomes, or None unless all results are complete. With `slot`, only its crashes count."""
    if any(name not in role.values or name in role.troubles for name in queries):
        return None
    totals = defaultdict[str, Counter[str]](Counter)
    for sample in (sample for name in queries for sample in role.values[name]):
        if (daemon := _daemon_of(role, sample["labels"], slot)) in role.declaration.daemons:
            totals[daemon][sample["labels"].get("outcome")] += int(sample["value"] + 0.01)  # `increase` extrapolates
    return totals


def _read(role: RoleRound, queries: dict[str, str], slot: str | None) -> dict[str, Counts] | None:
    totals = _totals(role, queries, slot)
    if totals is None:
        return None
    return {
        daemon: Counts(
            requests=total["ok"] + total["error"] + total["abandoned"],
            abandoned=total["abandoned"],
            errors=total["error"],
            repeats=total["repeated"],
            refusals=total["refused"],
            crashes=max(total["crashes"], total["oom_kills"]),
            oom_kills=total["oom_kills"],
        )
        for daemon, total in sorted(totals.items())
    }


def _daemon_of(role: RoleRound, labels: dict[str, Any], slot: str | None) -> str:
    entry = re.fullmatch(r"(.+)-([ab])(?:-[0-9]+)?", labels.get("process", ""))
    if entry is None:
        return str(labels.get("daemon", ""))
    return entry[1] if slot is None or entry[2] == role.suffix(entry[1], slot) else ""
