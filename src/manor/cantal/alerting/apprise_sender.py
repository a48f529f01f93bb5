"""Child process that sends one notification with Apprise. The request comes on stdin, because its URL is a secret."""

from __future__ import annotations

import json
import logging
import sys

import apprise


def main() -> int:
    url, title, body, is_firing = json.load(sys.stdin.buffer)
    sender = apprise.Apprise(asset=apprise.AppriseAsset(app_id="cantal", app_desc="cantal"))
    if not sender.add([url]):
        print("Apprise does not accept this URL; check it against Apprise's list of services", file=sys.stderr)
        return 1
    logging.basicConfig(level=logging.WARNING, format="%(message)s")  # the last line says why a send failed
    kind = apprise.NotifyType.FAILURE if is_firing else apprise.NotifyType.SUCCESS
    return 0 if sender.notify(body=body, title=title, notify_type=kind, body_format=apprise.NotifyFormat.TEXT) else 1


if __name__ == "__main__":
    sys.exit(main())
