"""Decide whether a service hangs. No I/O: `ingress/probes.py` sends the probes.

Clients that wait or give up prove nothing: they may be long polls, impatient or hostile. They only make the ingress
probe the service with a request of its own, for the shortest path that has been responding promptly, usually `/`.
The service hangs while that page responds neither to probes nor to clients.

A release is blamed only if the page has never responded under it. A later hang may be the doing of a client that
occupies all workers, so it is only reported.
"""

from __future__ import annotations

import math
import re
from typing import Final

import msgspec

from manor.model.ingress.log_lines import CLIENT_LEFT, LoggedRequest
from manor.model.ingress.versions import VersionHistory

# The outcomes of an unanswered probe: the hang came with a release, or did not.
HUNG: Final = "hung"
STALLED: Final = "stalled"

PROMPT_S: Final = 3.0
_PROMPT_RESPONSES_MIN: Final = 10
_UNANSWERED_MIN: Final = 2
_PROBE_AGAIN_S: Final = 60.0
_PAGES_MAX: Final = 32
_SERVED: Final = (b"200", b"204", b"304")
_URL: Final = re.compile(r"(https?)://([^/]+)(/.*)")


class Page(msgspec.Struct):
    """A URL without its query. `prompt_responses` counts those since its last slow one."""

    scheme: str
    host: str
    path: str
    prompt_responses: int = 0
    was_slow: bool = False
    responded_at: float = -math.inf
    hanging_since: float = math.inf

    @property
    def is_prompt(self) -> bool:
        return self.prompt_responses >= _PROMPT_RESPONSES_MIN

    def record_response(self, now: float) -> None:
        self.responded_at = now
        self.hanging_since = math.inf


class _Suspicion(msgspec.Struct):
    page: Page
    since: float
    unanswered: int = 0
    came_with_release: bool = False


class HangDetector:
    """The state of one service."""

    def __init__(self) -> None:
        self.versions = VersionHistory()
        self._pages: dict[str, Page] = {}
        self._suspicion: _Suspicion | None = None
        self._abandoned_at = -math.inf
        self._cleared_at = -math.inf

    @property
    def suspected_page(self) -> Page | None:
        """The page to keep probing."""
        return self._suspicion.page if self._suspicion else None

    def record_request(self, request: LoggedRequest, now: float) -> None:
        if request.status == CLIENT_LEFT:
            self._abandoned_at = now
        if request.method != b"GET" or request.status not in _SERVED:
            return
        url = _URL.fullmatch(request.url.decode(errors="replace"))
        if url is None:
            return
        page = self._pages.setdefault(url[3], Page(url[1], url[2], url[3]))
        if request.seconds < PROMPT_S:
            page.prompt_responses += 1
        else:
            page.prompt_responses = 0
            page.was_slow = True
        page.record_response(now)
        if self._suspicion and self._suspicion.page.path == page.path:
            self._suspicion = None
        if len(self._pages) > _PAGES_MAX:
            del self._pages[max(reversed(self._pages), key=len)]

    def silent_page(self, root: Page, now: float) -> Page | None:
        """Return the page to suspect if clients are kept waiting. `root` is for a service with no prompt page."""
        was_just_cleared = self._cleared_at > max(now - _PROBE_AGAIN_S, self.versions.changed_at)
        if self._suspicion or was_just_cleared:
            return None
        prompt_pages = (page for page in self._pages.values() if page.is_prompt)
        page = min(prompt_pages, key=lambda page: len(page.path), default=self._pages.get(root.path, root))
        may_be_long_poll = page.was_slow and not page.is_prompt
        return None if may_be_long_poll or now - page.responded_at < PROMPT_S else page

    def was_just_abandoned(self, now: float) -> bool:
        return now - self._abandoned_at < PROMPT_S

    def suspect(self, page: Page, now: float) -> None:
        self._suspicion = _Suspicion(page, since=now)

    def record_answered_probe(self, now: float) -> None:
        if self._suspicion:
            self._suspicion.page.record_response(now)
        self._suspicion = None
        self._cleared_at = now

    def record_failed_probe(self) -> None:
        """Drop the suspicion, because a service that refuses or closes connections shows in its clients' errors."""
        self._suspicion = None

    def record_unanswered_probe(self) -> str | None:
        """Return the probe's outcome, or None if it is too early to tell."""
        suspicion = self._suspicion
        if suspicion is None:
            return None
        suspicion.unanswered += 1
        page = suspicion.page
        page.hanging_since = min(page.hanging_since, suspicion.since)
        if page.is_prompt and self.versions.broke_with_release(page.responded_at, page.hanging_since):
            suspicion.came_with_release = True
        if suspicion.unanswered < _UNANSWERED_MIN:
            return None
        return HUNG if suspicion.came_with_release else STALLED
