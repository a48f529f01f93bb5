"""Decide when one receiver is notified: batching, repeats and retries. No I/O."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from manor.cantal.alerting.alerts import Alert, Alerts, shifted
from manor.cantal.alerting.announcements import AnnouncementLog

WAITS_MAX: Final = 5  # a batch that keeps growing is sent after this many `group-wait`s
RETRY_S_MAX: Final = 30.0
FAILING_AFTER_ATTEMPTS: Final = 2
MISSED_MAX: Final = 1000  # alerts that came and went while the receiver was unreachable


class Policy(NamedTuple):
    wait_s: float
    repeat_s: float
    send_resolved: bool = True


class NotificationLog(msgspec.Struct):
    """What a receiver has been told, and what it has yet to be told. Replicated between agents."""

    announced: Alerts = {}
    unsent: Alerts = {}
    sent_at: float = -math.inf
    releases: AnnouncementLog | None = None
    is_outdated: bool = False  # `announced` has alerts that the last message lacked

    def shifted(self, by_s: float) -> NotificationLog:
        announced, unsent = shifted(self.announced, by_s), shifted(self.unsent, by_s)
        return replace(self, announced=announced, unsent=unsent, sent_at=self.sent_at + by_s)

    def merge(self, other: NotificationLog) -> None:
        """Add another agent's log.

        The later message may have resolved an alert that only the earlier log has announced.
        The receiver then needs another message, or it would not hear that this alert fires.
        """
        earlier, later = sorted((other, self), key=lambda log: log.sent_at)
        self.is_outdated = later.is_outdated or not earlier.announced.keys() <= later.announced.keys()
        self.announced = other.announced | self.announced
        self.unsent = {key: one for key, one in (other.unsent | self.unsent).items() if key not in self.announced}
        self.sent_at = max(self.sent_at, other.sent_at)
        self.releases = other.releases if self.releases is None else self.releases.merged(other.releases)


class Outbox:
    """Call `due` every second, and report the outcome of each message with `delivered` or `failed`."""

    def __init__(self, policy: Policy, log: NotificationLog | None = None) -> None:
        self.policy = policy
        self.log = log or NotificationLog()
        self.failures = 0
        self._retry_at = -math.inf
        self._outdated_at = math.inf

    @property
    def is_failing(self) -> bool:
        return self.failures >= FAILING_AFTER_ATTEMPTS

    def track(self, firing: Alerts, now: float) -> None:
        """Record which alerts fire now. An alert stays unsent until it is delivered, even if it resolves."""
        log = self.log
        for labels, alert in firing.items():
            (log.announced if labels in log.announced else log.unsent)[labels] = alert
        for alerts in (log.announced, log.unsent):
            for labels, alert in alerts.items():
                if labels not in firing and alert.resolved_at is None:
                    alerts[labels] = replace(alert, resolved_at=now)
        for labels in [labels for labels in log.unsent if labels not in firing][MISSED_MAX:]:
            del log.unsent[labels]

    def due(self, now: float, *, more_expected: bool = False) -> list[Alert]:
        """Return the message to send now, if any. `more_expected` extends the wait for a complete batch."""
        log, policy, longest_s = self.log, self.policy, self.policy.wait_s * WAITS_MAX
        # Resolutions always wait the longest time, so that a flapping alert counts as still firing.
        ended = [
            key for key, a in log.announced.items() if a.resolved_at is not None and now - a.resolved_at >= longest_s
        ]
        while ended and not policy.send_resolved:
            del log.announced[ended.pop()]
        ages = [now - alert.fired_at for alert in log.unsent.values() if alert.fired_at is not None]
        is_complete = ages and (max(ages) >= longest_s or (min(ages) >= policy.wait_s and not more_expected))
        # A correction waits the longest time too, so that the rules are evaluated again first.
        self._outdated_at = min(self._outdated_at, now) if log.is_outdated else math.inf
        repeat_at = min(log.sent_at + policy.repeat_s, self._outdated_at + longest_s)
        is_repeat = log.announced and now >= repeat_at
        if now < self._retry_at or not (is_complete or ended or is_repeat):
            return []
        known = (alert for alert in log.announced.values() if policy.send_resolved or alert.state == "firing")
        return [*log.unsent.values(), *known]

    def delivered(self, message: Sequence[Alert], now: float) -> None:
        self.failures, self.log.sent_at, self.log.is_outdated = 0, now, False
        for alert in message:
            self.log.unsent.pop(alert.labels, None)
            if alert.state == "firing":
                self.log.announced[alert.labels] = alert
            else:
                self.log.announced.pop(alert.labels, None)

    def failed(self, now: float) -> None:
        self.failures += 1
        self._retry_at = now + min(2.0 * self.failures, RETRY_S_MAX)
