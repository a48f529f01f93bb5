"""Child process that sends one notification with Apprise. The request comes on stdin, because its URL is a secret."""

from __future__ import annotations

import bisect
import json
import logging
import sys
from collections.abc import Callable
from typing import Final
from urllib.parse import parse_qs

import apprise

MESSAGES_MAX: Final = 5  # Apprise pauses up to 5.5 s between two, and the whole send has a minute
SPLIT_FROM_CHARACTERS: Final = 1000  # a service with shorter messages, such as SMS, gets only one
TITLE_CHARACTERS_MAX: Final = 240
RESERVED_CHARACTERS: Final = 32  # for the part's number, and for joining title and body
_NTFY_BYTES_MAX: Final = 4000  # from 4,096, a message becomes an attachment, which a default server refuses
CUT_OFF: Final = "\n... cut off; `cantal alerts` lists all alerts"


def main() -> int:
    url, title, body, is_firing = json.load(sys.stdin.buffer)
    sender = apprise.Apprise(asset=apprise.AppriseAsset(app_id="cantal", app_desc="cantal"))
    if not sender.add([url]):
        print("Apprise does not accept this URL; check it against Apprise's list of services", file=sys.stderr)
        return 1
    logging.basicConfig(level=logging.WARNING, format="%(message)s")  # the last line says why a send failed
    service, parts = sender[0], [body]
    if "overflow" not in parse_qs(url.partition("?")[2]):  # by default Apprise sends any length, and services refuse it
        if service.body_maxlen < SPLIT_FROM_CHARACTERS:
            service.overflow_mode = apprise.OverflowMode.TRUNCATE
        elif service.service_name == "ntfy":
            title = title[:TITLE_CHARACTERS_MAX]
            parts = split_text(
                body, _NTFY_BYTES_MAX, size=lambda text: len(json.dumps(text))
            )  # the JSON is limited too
        else:  # Apprise's own splitting has no bound, and counts markup that Telegram does not
            title = title[:TITLE_CHARACTERS_MAX]
            as_sent = body.replace("\n", "\r\n")  # to Telegram, for one
            parts = split_text(as_sent, service.body_maxlen - len(title) - RESERVED_CHARACTERS)
            parts = [part.replace("\r\n", "\n") for part in parts]
    kind = apprise.NotifyType.FAILURE if is_firing else apprise.NotifyType.SUCCESS
    for number, part in enumerate(parts, 1):
        heading = title if len(parts) == 1 else f"{title} [{number}/{len(parts)}]"
        if not sender.notify(body=part, title=heading, notify_type=kind, body_format=apprise.NotifyFormat.TEXT):
            return 1
    return 0


def split_text(text: str, characters_max: int, size: Callable[[str], int] = len) -> list[str]:
    """Split at line ends where possible. What does not fit into MESSAGES_MAX parts is cut off."""
    parts: list[str] = []
    while size(text) > characters_max:
        if len(parts) == MESSAGES_MAX - 1:
            return [*parts, text[: _fitting_length(text, characters_max - size(CUT_OFF), size)] + CUT_OFF]
        length = _fitting_length(text, characters_max, size)
        end = text.rfind("\n", length // 2, length) + 1 or length
        parts.append(text[:end])
        text = text[end:]
    return [*parts, text] if text.strip() else parts


def _fitting_length(text: str, limit: int, size: Callable[[str], int]) -> int:
    """Return the length of the longest prefix whose size is within the limit."""
    return bisect.bisect_right(range(1, limit + 1), limit, key=lambda length: size(text[:length]))


if __name__ == "__main__":
    sys.exit(main())
