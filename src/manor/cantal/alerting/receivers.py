"""Format and send notifications: to Alertmanager's API v2, to webhooks in its format (version 4), and by Apprise."""

from __future__ import annotations

import asyncio
import hashlib
import importlib
import sys
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from manor import VERSION
from manor.cantal.alerting.alerts import Alert
from manor.cantal.alerting.announcements import ANNOUNCEMENT
from manor.cantal.alerting.config import Receiver
from manor.cantal.alerting.problem_details import RULE
from manor.cantal.alerting.template_functions import explore_link
from manor.cantal.integrations.integration import post
from manor.cantal.prometheus_json import rfc3339
from manor.cantal.promql.arrays import Labels
from manor.cantal.promql.operators import format_labels
from manor.config.program_errors import last_errors

HTTP_TIMEOUT_S: Final = 10.0
APPRISE_TIMEOUT_S: Final = 60.0
ALERTMANAGER_RESEND_S: Final = 60.0
LISTED_MAX: Final = 50  # alerts in a text message
TITLE_CHARACTERS_MAX: Final = 120
SEVERITY_ORDER: Final = {"critical": 0, "warning": 2, "info": 3}  # any other is 1


class DeliveryFailed(Exception):
    """A receiver did not accept a notification. The message has no secrets."""


@dataclass(frozen=True)
class Notification:
    """One message. The alerts' times are Unix times."""

    alerts: Sequence[Alert]
    external_url: str
    external_labels: Mapping[str, str]
    sender: str

    @property
    def is_announcement(self) -> bool:
        return all(("alertname", ANNOUNCEMENT) in alert.labels for alert in self.alerts)

    @property
    def is_bad_news(self) -> bool:
        if self.is_announcement:
            return any(("severity", "info") not in alert.labels for alert in self.alerts)
        return any(alert.state == "firing" for alert in self.alerts)

    def for_alertmanager(self) -> list[dict[str, Any]]:
        """A firing alert expires unless it is sent again, so it cannot outlive the cluster."""
        return [self._encode(alert, time.time() + 4 * ALERTMANAGER_RESEND_S) for alert in self.alerts]

    def for_webhook(self) -> dict[str, Any]:
        alerts: list[dict[str, Any]] = [
            self._encode(alert, None)
            | {"status": alert.state, "fingerprint": hashlib.sha256(repr(alert.labels).encode()).hexdigest()[:16]}
            for alert in self.alerts
        ]

        def common(field: str) -> dict[str, str]:
            return dict(sorted(set.intersection(*(set(alert[field].items()) for alert in alerts))))

        return {
            "version": "4",
            "receiver": "cantal",
            "status": "firing" if any(alert.state == "firing" for alert in self.alerts) else "resolved",
            "groupKey": "{}:" + format_labels(tuple(sorted(self.external_labels.items()))),
            "groupLabels": self.external_labels,
            "commonLabels": common("labels"),
            "commonAnnotations": common("annotations"),
            "externalURL": self.external_url,
            "truncatedAlerts": 0,
            "alerts": alerts,
        }

    def as_text(self) -> tuple[str, str]:
        """Return a title and a body. The link comes first, because chat services truncate long messages."""
        alerts = sorted(self.alerts, key=_urgency)
        counts = ", ".join(f"{state.upper()}:{n}" for state, n in Counter(alert.state for alert in alerts).items())
        names = ", ".join(dict.fromkeys(map(_headline, alerts)))
        if len(names) > TITLE_CHARACTERS_MAX:
            names = f"{names[:TITLE_CHARACTERS_MAX]}..."
        where = f" ({', '.join(self.external_labels.values())})" if self.external_labels else ""
        lines = [f"{self.external_url}/ (reported by {self.sender})", ""]
        for alert in alerts[:LISTED_MAX]:
            lines += _describe(alert)
        if len(alerts) > LISTED_MAX:
            lines.append(f"... and {len(alerts) - LISTED_MAX} more; `cantal alerts` lists them")
        prefix = "" if self.is_announcement else f"[{counts}]"
        return " ".join(f"{prefix} {names}{where}".split()), "\n".join(lines)

    def _encode(self, alert: Alert, expires_at: float | None) -> dict[str, Any]:
        return {
            "labels": {**self.external_labels, **dict(alert.labels)},
            "annotations": alert.annotations,
            "startsAt": rfc3339(alert.fired_at),
            "endsAt": rfc3339(alert.resolved_at or expires_at),
            "generatorURL": self.external_url + explore_link(alert.expr),
        }


def _urgency(alert: Alert) -> tuple[str, int, bool, Labels]:
    """Firing before resolved, then by severity. A dead node comes first, because it explains much of the rest."""
    labels = dict(alert.labels)
    return (
        alert.state,
        SEVERITY_ORDER.get(labels.get("severity", ""), 1),
        labels["alertname"] != "NodeDown",
        alert.labels,
    )


def _headline(alert: Alert) -> str:
    name = dict(alert.labels)["alertname"]
    return alert.annotations.get("summary", name) if name in (RULE, ANNOUNCEMENT) else name


def _describe(alert: Alert) -> list[str]:
    """The lines of one alert. Labels appear only where they add something to its summary."""
    labels, notes = dict(alert.labels), dict(alert.annotations)
    name = labels.pop("alertname")
    severity = labels.pop("severity", "firing")
    text = notes.pop("summary", "")
    if name not in (RULE, ANNOUNCEMENT) or not text:
        unsaid = tuple(pair for pair in labels.items() if pair[1] not in text.split())
        text = " ".join(filter(None, [f"{name}:", text, format_labels(unsaid) if unsaid else ""]))
    if alert.state == "resolved":
        return [f"RESOLVED {text}"]
    return [f"{severity.upper()} {text}", *(f"  {key}: {note}" for key, note in notes.items())]


async def send(receiver: Receiver, notification: Notification) -> None:
    """Deliver one notification. Raises DeliveryFailed."""
    timeout_s = APPRISE_TIMEOUT_S if receiver.apprise else HTTP_TIMEOUT_S
    try:
        async with asyncio.timeout(timeout_s):
            await (_send_by_apprise if receiver.apprise else _post_json)(receiver, notification)
    except TimeoutError:
        raise DeliveryFailed(f"no response within {timeout_s:g} s") from None
    except (OSError, ValueError) as error:  # many of their messages quote the URL
        is_safe = isinstance(error, FileNotFoundError | PermissionError)
        raise DeliveryFailed(str(error) if is_safe else type(error).__name__) from None


async def _post_json(receiver: Receiver, notification: Notification) -> None:
    await asyncio.to_thread(importlib.import_module, "aiohttp")  # only the agent that sends pays its memory
    import aiohttp

    body = msgspec.json.encode(notification.for_webhook() if receiver.webhook else notification.for_alertmanager())
    headers = {"Content-Type": "application/json", "User-Agent": f"cantal/{VERSION}"}
    try:
        async with (
            aiohttp.ClientSession() as session,
            await post(session, receiver.url, body, headers, receiver) as response,
        ):
            if response.status >= 300:
                raise DeliveryFailed(f"status {response.status} {response.reason}")
    except aiohttp.ClientError as error:
        is_safe = isinstance(error, aiohttp.ClientConnectorError)
        raise DeliveryFailed(str(error) if is_safe else type(error).__name__) from None


async def _send_by_apprise(receiver: Receiver, notification: Notification) -> None:
    """Use a child process: the library's memory is returned afterwards, and a hung send can be killed."""
    title, body = notification.as_text()
    pipe = asyncio.subprocess.PIPE
    child = await asyncio.create_subprocess_exec(
        sys.executable, "-P", "-m", f"{__package__}.apprise_sender", stdin=pipe, stderr=pipe
    )
    try:
        _, errors = await child.communicate(msgspec.json.encode([receiver.url, title, body, notification.is_bad_news]))
    finally:
        if child.returncode is None:
            child.kill()
            await child.wait()
    if child.returncode:
        raise DeliveryFailed(last_errors(errors) or "Apprise failed")
