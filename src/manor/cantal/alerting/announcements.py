"""Announce each of verwalter's deployments and rollbacks once. No I/O; times are ms since 1970.

Unlike alerts, they neither repeat nor resolve. What was sent is replicated with the receiver's notification log.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec

from manor.cantal.alerting.alerts import Alert

ANNOUNCEMENT: Final = "ManorRelease"  # the `alertname`
_REMEMBERED_MS: Final = 2 * 86_400_000  # longer than verwalter lists them
_REMEMBERED_MIN: Final = 50
_MESSAGE_CHARACTERS_MAX: Final = 600


class Announcement(msgspec.Struct, frozen=True, kw_only=True):
    """An entry of verwalter's `/v1/announcements`."""

    id: str
    at: int
    kind: str
    severity: str
    role: str
    version: str
    message: str
    command: str

    def as_alert(self, at_s: float) -> Alert:
        """`at_s` is its time on the agent's monotonic clock."""
        labels = {
            "alertname": ANNOUNCEMENT,
            "kind": self.kind,
            "role": self.role,
            "severity": self.severity,
            "version": self.version,
        }
        annotations = {"summary": self.message[:_MESSAGE_CHARACTERS_MAX], "command": self.command}
        return Alert(tuple(sorted(labels.items())), at_s, annotations=annotations, expr="lithos_ready", fired_at=at_s)


class AnnouncementLog(msgspec.Struct, frozen=True):
    """What a receiver has got. Anything before `since` is older than the receiver, or than all running agents."""

    since: int
    sent: dict[str, int] = {}  # id -> its time

    def unsent(self, announcements: Iterable[Announcement]) -> list[Announcement]:
        return [entry for entry in announcements if entry.at >= self.since and entry.id not in self.sent]

    def with_sent(self, announcement: Announcement) -> AnnouncementLog:
        last_ids = list(self.sent)[-_REMEMBERED_MIN:]  # this one may be dated ahead
        recent = {id: at for id, at in self.sent.items() if at > announcement.at - _REMEMBERED_MS or id in last_ids}
        return AnnouncementLog(self.since, recent | {announcement.id: announcement.at})

    def merged(self, other: AnnouncementLog | None) -> AnnouncementLog:
        return self if other is None else AnnouncementLog(min(self.since, other.since), self.sent | other.sent)
