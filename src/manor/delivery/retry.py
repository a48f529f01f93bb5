"""Retry the idempotent requests of a delivery while its node's verwalter restarts. Commands use `client/`."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final, TypeVar

from manor.http.client import ClientError, NoConnection, Refused

RESTART_WITHIN_S: Final = 60.0  # a node that is unreachable for longer has failed
RETRY_EVERY_S: Final = 0.5

T = TypeVar("T")


def retrying(request: Callable[[], T], *, extra_s: float = 0.0) -> T:
    """Repeat a request while the node, or the one it forwards to, is unavailable. Raises the last ClientError."""
    deadline = None
    while True:
        try:
            return request()
        except ClientError as error:
            deadline = deadline or time.monotonic() + RESTART_WITHIN_S + extra_s
            if not is_temporary(error) or time.monotonic() > deadline:
                raise
        time.sleep(RETRY_EVERY_S)


def is_unconfirmed(error: ClientError) -> bool:
    """Return whether the leader has applied an action, but no majority has stored it."""
    return isinstance(error, Refused) and error.document.get("code") == "unconfirmed"


def is_temporary(error: ClientError) -> bool:
    if is_unconfirmed(error):  # the other nodes are slow, or have elected another leader
        return True
    if isinstance(error, Refused):  # a node without a cluster key never forwards: it names the address to use
        return error.status == 503 and error.document.get("code") != "no-key" and not error.document.get("address")
    return isinstance(error, NoConnection)
