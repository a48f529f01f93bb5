"""Share GET responses between the checks of one command. Each request is a round trip through SSH."""

from __future__ import annotations

import time
from typing import Any, Final

from manor.delivery.retry import retrying
from manor.http.client import Client

MAX_AGE_S: Final = 2.0  # someone else may deploy during a build


class CachedReads:
    """A wrapper of `Client.get` that reuses recent responses and waits for a verwalter that restarts.

    Not for polling.
    """

    def __init__(self, agent: Client) -> None:
        self.agent = agent
        self._responses: dict[tuple[str, Any], tuple[float, Any]] = {}

    def get(self, path: str, into: Any = Any) -> Any:
        expires_at, response = self._responses.get((path, into), (0.0, None))
        if time.monotonic() >= expires_at:
            response = retrying(lambda: self.agent.get(path, into))
            self._responses[path, into] = time.monotonic() + MAX_AGE_S, response
        return response
