"""Responses that a command uses again, and those that it requests together before it needs them."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterable
from typing import Any

from msgspec.structs import replace

from manor.deploy.client.wait import QUICK_S, now
from manor.http.client import Answer, Call, Client, ClientError


class Responses:
    """Those of one client's GET requests, each for `max_age_s`."""

    def __init__(self, agent: Client, max_age_s: float = math.inf) -> None:
        self._agent = agent
        self._max_age_s = max_age_s
        self._decoded: dict[tuple[str, Any], tuple[float, Any]] = {}  # by path and type, with the time of arrival
        self._answers: dict[str, tuple[float, Answer]] = {}  # those that were read ahead

    def get(self, path: str, into: Any) -> Any:
        """Return a response as a type. Raises ClientError."""
        if (response := self.known(path, into)) is None:
            response = self._agent.get(path, into)
            self._decoded[path, into] = now(), response
        return response

    def known(self, path: str, into: Any) -> Any:
        """Return a response that needs no request, or None. Raises ClientError."""
        decoded_at, response = self._decoded.get((path, into), (-math.inf, None))
        answered_at, answer = self._answers.get(path, (-math.inf, None))
        if now() - max(decoded_at, answered_at) >= self._max_age_s:
            return None
        if answer is not None and answered_at > decoded_at:
            response = self._agent.decoded("GET", path, answer, into)
            self._decoded[path, into] = answered_at, response
        return response

    def read_ahead(self, paths: Iterable[str]) -> None:
        """Request in one round trip those that are missing, or about to expire. A failure is left to `get`."""
        lasting = {path for path, (at, _) in self._answers.items() if now() - at < self._max_age_s / 2}
        calls = [Call("GET", path) for path in paths if path not in lasting]
        if not calls or not isinstance(self._agent, Client):
            return
        with contextlib.suppress(ClientError):
            answers = replace(self._agent, answer_within_s=QUICK_S).ask_all(calls)
            for call, answer in zip(calls, answers, strict=False):
                if answer.status in (200, 401):  # to repeat a wrong token would lock it out
                    self._answers[call.path] = now(), answer

    def clear(self) -> None:
        self._decoded.clear()
        self._answers.clear()
