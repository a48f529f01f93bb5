"""The health check of an update: a PromQL query about the new instances, and its verdict.

Entry names are reused by every second release, and metrics are labelled by entry. So range selectors on `$new` are
shortened until they no longer reach back to the previous owner of the name: a release is judged by its own instances.
The default query also ignores what preceded the update, because a node that was away may have run that owner since.
A role's own query does not, because a shorter range changes the value of `rate`.

A watch extends this check: it compares the release with the old one, and lasts beyond the update.
"""

from __future__ import annotations

import re
from typing import Final

from manor.config.units import parse_duration
from manor.model.responses import Phase
from manor.model.role_state import Update
from manor.model.rules.role import RoleRound, other_slot
from manor.model.rules.starts import instance_reports
from manor.model.rules.waits import Wait, WaitKind

FAILURES_MAX: Final = 3.0
FAILURES: Final = 'sum(increase(lithos_failures_total{{sandbox="{sandbox}",process=~"$new"}}[1m]))'
# The last request or failure of a stopped instance reaches the metrics within this time.
RETIRED_WITHIN_MS: Final = 3_000
# A window must span two of cantal's samples.
WINDOW_MS_MIN: Final = 4_000
_NEW_RANGE: Final = re.compile(r"(?P<selector>\$new[^}]*\}\s*\[)\s*(?P<window>(?:[0-9]+(?:ms|[smhdw]))+)")


def health_query(role: RoleRound) -> dict[str, str]:
    """Return the query to evaluate during an update and its watch, by its name; empty if there is none, or none yet."""
    update, health = role.state.update, role.declaration.update.health
    watch = role.state.watch
    watched = watch.changed if watch is not None and watch.verdict.outcome == "watching" else []
    if role.sandbox is None or (update is None and not watched) or (health and role.is_leaving_bad_release):
        return {}
    text = None
    if health is not None:
        text = _own_samples_only(role, health.metric)
    elif update is not None:
        text = _own_samples_only(role, _shortened(FAILURES.format(sandbox=role.sandbox), role.now - update.started_ts))
    if text is None:
        return {}
    new = role.state.slot if update is None else update.target
    for word, slot in (("$new", new), ("$old", other_slot(new))):
        by_suffix: dict[str, list[str]] = {}
        daemons = watched if update is None else role.changed_daemons(slot)
        for daemon in daemons if health is not None else _without_ignored_starts(role, daemons):
            by_suffix.setdefault(role.suffix(daemon, slot), []).append(daemon)
        patterns = (f"({'|'.join(names)})-{suffix}(-[0-9]+)?" for suffix, names in by_suffix.items())
        text = text.replace(word, "|".join(patterns) or "-")
    return {f"{role.name}.health": text}


def _without_ignored_starts(role: RoleRound, daemons: list[str]) -> list[str]:
    """Leave out the daemons whose failures only `early_exits.py` can count, because some are not their fault."""
    update = role.state.update
    return [daemon for daemon in daemons if update is None or daemon not in update.excused_starts]


def track_previous_owner(role: RoleRound, update: Update) -> None:
    """Track whether an earlier release still uses the update's entry names.

    A slow node still runs a release that was rolled back. That is retired once it is gone, or after `up-timeout`.
    """
    was_in_use = update.names_in_use
    is_recent = role.now < update.started_ts + role.declaration.update.up_timeout * 1000
    daemons = role.changed_daemons(update.target)
    update.names_in_use = is_recent and any(role.has_failing_predecessor(name, update.target) for name in daemons)
    if was_in_use and not update.names_in_use:
        role.state.retired_ts = role.now


def _own_samples_only(role: RoleRound, query: str) -> str | None:
    if role.state.retired_ts is None or _NEW_RANGE.search(query) is None:
        return query
    if role.state.update is not None and role.state.update.names_in_use:
        return None
    own_ms = role.now - role.state.retired_ts - RETIRED_WITHIN_MS
    if own_ms < WINDOW_MS_MIN:
        role.wake(role.now - own_ms + WINDOW_MS_MIN)
        return None
    return _shortened(query, own_ms)


def _shortened(query: str, at_most_ms: int) -> str:
    at_most_ms = max(at_most_ms, WINDOW_MS_MIN)
    # The window is rounded down to a power of two, because each new query causes a new schedule.
    window_s = 1 << (at_most_ms // 1000).bit_length() - 1

    def shorten(found: re.Match[str]) -> str:
        return found[0] if parse_duration(found["window"]) * 1000 <= at_most_ms else f"{found['selector']}{window_s}s"

    return _NEW_RANGE.sub(shorten, query)


def why_unhealthy(role: RoleRound) -> str | None:
    """Return why the new instances fail the health check; None if they pass, or there is no result."""
    health, value = role.declaration.update.health, role.load("health")
    most = health.max if health is not None else FAILURES_MAX
    if value is not None and value > most and health_query(role):
        # The default query's value is not shown, because `increase` extrapolates it to a fraction.
        if health is None:
            return "its new instances keep failing"
        return f"{value:g} failures, at most {most:g} are allowed"
    if health is None and _has_crash_loop(role):
        return "its new instances keep failing"
    return None


def _has_crash_loop(role: RoleRound) -> bool:
    """Return whether a node reports a crash loop. That can overload a small node until its metrics no longer arrive."""
    update = role.state.update
    if update is None or f"{role.name}.health" not in role.troubles:
        return False
    return any(
        instance.crash_loop and instance.restarts > FAILURES_MAX and instance.since >= update.started_ts
        for daemon in _without_ignored_starts(role, role.changed_daemons(update.target))
        for _, instance in instance_reports(role, daemon, update.target)
    )


def find_health_wait(role: RoleRound) -> Wait | None:
    """Return the wait for the role's own health query, if that cannot be evaluated now. Rollbacks never wait."""
    update = role.state.update
    if (
        role.declaration.update.health is None
        or role.sandbox is None
        or update is None
        or update.phase is Phase.REVERTING
        or update.rollback
    ):
        return None
    error = role.troubles.get(f"{role.name}.health") if health_query(role) else "the previous update has just ended"
    return None if error is None else Wait(WaitKind.HEALTH_QUERY, reason=error)
