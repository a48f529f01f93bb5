"""The lifecycle of a rule's alerts: pending, firing, resolved. No I/O; times are seconds on a monotonic clock."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TypeAlias

import msgspec
from msgspec.structs import replace

from manor.cantal.alerting.rules import Rule
from manor.cantal.promql.arrays import Labels


class Alert(msgspec.Struct, frozen=True):
    """One alert, identified by its labels. It is pending until `fired_at` is set."""

    labels: Labels
    active_at: float
    value: float = 1.0
    annotations: dict[str, str] = {}
    expr: str = ""
    fired_at: float | None = None
    absent_since: float | None = None  # while `keep_firing_for` holds it
    resolved_at: float | None = None

    @property
    def state(self) -> str:
        return "resolved" if self.resolved_at is not None else "pending" if self.fired_at is None else "firing"

    def shifted(self, by_s: float) -> Alert:
        times = {name: getattr(self, name) for name in ("active_at", "fired_at", "absent_since", "resolved_at")}
        return replace(self, **{name: time + by_s for name, time in times.items() if time is not None})


Alerts: TypeAlias = dict[Labels, Alert]


class RuleState(msgspec.Struct, frozen=True):
    """The outcome of a rule's last evaluation."""

    alerts: Alerts = {}
    evaluated_at: float | None = None  # Unix time, for display
    duration_s: float = 0.0
    error: str = ""


def shifted(alerts: Alerts, by_s: float) -> Alerts:
    """Convert alerts to another clock."""
    return {labels: alert.shifted(by_s) for labels, alert in alerts.items()}


def advance(
    rule: Rule, previous: Alerts, results: Iterable[Alert], now: float, lacks_data: Callable[[Alert], bool]
) -> Alerts:
    """Apply one evaluation. An alert that `lacks_data` is unchanged: an unreachable node's disk is still full."""
    alerts = {}
    for result in results:
        old = previous.get(result.labels, result)
        fired_at = now if old.fired_at is None and now - old.active_at >= rule.for_s else old.fired_at
        alerts[result.labels] = replace(result, active_at=old.active_at, fired_at=fired_at)
    for labels, alert in previous.items():
        if labels in alerts:
            continue
        absent_since = now if alert.absent_since is None else alert.absent_since
        if lacks_data(alert):
            alerts[labels] = alert
        elif alert.state == "firing" and now - absent_since < rule.keep_firing_for:
            alerts[labels] = replace(alert, absent_since=absent_since)
    return alerts
