"""Notifications stay within the length that each service accepts. Apprise is real, but its requests are caught."""

from __future__ import annotations

import html
import io
import json
import re
import sys

import apprise
import pytest
import requests

from manor.cantal.alerting import apprise_sender
from manor.cantal.alerting.alerts import Alert
from manor.cantal.alerting.receivers import Notification

DISCORD = f"discord://{'1' * 18}/{'t' * 64}"
TELEGRAM = f"tgram://123456789:{'t' * 35}/42"
TWILIO = f"twilio://AC{'a' * 32}:{'b' * 32}@15555550100/15555550101"


@pytest.fixture
def send(monkeypatch):
    """Send alerts to a URL, and return the bodies of the requests."""

    def send_alerts(url: str, count: int, summary: str = "cannot be scraped") -> list[str]:
        bodies = []

        def catch(_session, request, **_options):
            bodies.append(request.body)
            response = requests.Response()
            response.status_code, response._content = 200, b'{"ok": true}'
            return response

        alerts = [
            Alert(
                (("alertname", "TargetDown"), ("instance", f"node-{number}.example.com"), ("job", "shop/web")),
                0,
                annotations={"summary": f"shop/web on node-{number}.example.com {summary}"},
                fired_at=0,
            )
            for number in range(count)
        ]
        text = Notification(alerts, "http://node-1.example.com:22682", {"cluster": "main"}, "node-1").as_text()
        monkeypatch.setattr(requests.Session, "send", catch)
        monkeypatch.setattr(apprise.URLBase, "throttle", lambda *_arguments, **_options: None)
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(json.dumps([url, *text, True]).encode())))
        assert apprise_sender.main() == 0
        return bodies

    return send_alerts


def shown(body: str) -> str:
    """A message as its reader sees it. Telegram's limit applies after its HTML is parsed."""
    message = json.loads(body)
    return message.get("content") or html.unescape(re.sub("<[^>]*>", "", message["text"]))


@pytest.mark.parametrize(("url", "limit"), [(DISCORD, 2000), (TELEGRAM, 4096)], ids=["discord", "telegram"])
def test_a_long_notification_is_split_and_names_every_alert(send, url, limit):
    messages = [shown(body) for body in send(url, 40, "cannot be scraped" + " again" * 8)]
    assert len(messages) > 1 and max(map(len, messages)) <= limit
    assert set(re.findall(r"node-(\d+)\.example\.com cannot", "".join(messages))) == set(map(str, range(40)))


@pytest.mark.parametrize(("url", "limit"), [(DISCORD, 2000), (TELEGRAM, 4096)], ids=["discord", "telegram"])
def test_a_flood_is_cut_off_after_a_few_messages(send, url, limit):
    messages = [shown(body) for body in send(url, 1000, "is slow " * 60)]
    assert len(messages) <= apprise_sender.MESSAGES_MAX and max(map(len, messages)) <= limit
    assert "FIRING:1000" in messages[0] and "`cantal alerts` lists all" in messages[-1]


def test_one_alert_and_an_sms_are_one_message(send):
    assert len(send(DISCORD, 1)) == 1
    (sms,) = send(TWILIO, 40)
    assert "FIRING%3A40" in sms and "node-9" not in sms


def test_the_url_can_choose_another_overflow_mode(send):
    (message,) = send(f"{DISCORD}?overflow=truncate", 40)
    assert len(shown(message)) <= 2000


@pytest.mark.parametrize("summary", ["is slow " * 10, "не отвечает " * 3, "🔥" * 15])
def test_ntfy_counts_bytes(send, summary):
    bodies = send("ntfy://127.0.0.1/shop?mode=private", 40, summary)
    messages = [json.loads(body)["message"] for body in bodies]
    assert max(len(message.encode()) for message in messages) < 4096
    assert max(map(len, bodies)) < 8192
    assert "".join(messages).count(summary.strip()) == 40
