"""Have the other nodes fetch an uploaded image from each other, and wait until they have it.

A node forgets its fetches when it restarts, so the request is repeated until the node reports the image.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from functools import partial
from typing import Final
from urllib.parse import quote

import msgspec

from manor.deploy.client import wait as waiting
from manor.deploy.client.wait import Done, Outcome, Waiting, now, poll, queried_node, retry
from manor.http.client import Client
from manor.image_delivery.progress import Display, say_once
from manor.model.limits import RESTART_WITHIN_S
from manor.model.responses import NodeInfo

# The least time between two requests grows by half, from the first value to the second.
FIRST_POLL_S: Final = 0.03
POLL_S: Final = 0.2
REPEAT_EVERY_S: Final = 5.0
ERROR_PERSISTS_S: Final = 5.0  # a reported error may be that of an earlier attempt


def report_down(display: Display, host: str) -> None:
    say_once(display, f"{host} or its verwalter is down; it fetches what it needs when it is back")


class _FetchResponse(msgspec.Struct):
    """`failed` has the error of each node that did not get the request to fetch an image."""

    failed: dict[str, str]


class _ImageStatus(msgspec.Struct):
    """An image on one node. `done` is the share that has arrived."""

    state: str
    id: str | None
    done: float | None
    error: str | None


class Spread:
    """The progress of one image on the nodes other than the first."""

    def __init__(
        self, agent: Client, display: Display, image: Mapping[str, str], hosts: Iterable[str], source: str | None = None
    ) -> None:
        """`image` has the keys `sandbox`, `name` and `id`. `source` is the node that has it, if not that of `agent`."""
        self._query = "" if source is None else f"?node={quote(source)}"
        self._agent, self._display, self._image = agent, display, image
        self._pending = set(hosts)
        self._ready = 1
        self._failed: list[str] = []
        self._unreachable_since: dict[str, float] = {}
        self._failing_since: dict[str, float] = {}

    def run(self, wait: str, timeout_s: float) -> list[str]:
        """Wait for `all`, a `majority` or `none`. Returns the hosts that failed or timed out; raises ClientError."""
        total = self._ready + len(self._pending)
        say = partial(say_once, self._display)
        retry(lambda: self._request_fetch(patience_s=0.0 if wait == "none" else RESTART_WITHIN_S), say, self._agent)
        if wait == "none":
            return []
        requested_at = polled_at = now()
        poll_s = FIRST_POLL_S

        def has_spread(waited_s: float) -> Outcome[list[str]]:
            nonlocal requested_at, polled_at
            polled_at = now()
            if waited_s >= timeout_s:
                for host in sorted(self._pending):
                    self._fail(host, f"timed out after {timeout_s:g} s")
            if self._pending:
                self._poll(total // 2 + 1 if wait == "majority" else self._ready + len(self._pending))
            if wait == "majority" and 2 * self._ready > total:
                return Done([])
            if self._pending and now() - requested_at > REPEAT_EVERY_S:
                self._skip_dead_nodes()
                self._request_fetch(patience_s=RESTART_WITHIN_S)
                requested_at = now()
            return Waiting("the image", self._pending, is_shown=True) if self._pending else Done(self._failed)

        def pause(_at_most_s: float) -> None:
            """The time for which the leader has held the last request counts as a pause."""
            nonlocal poll_s
            if (left_s := polled_at + poll_s - now()) > 0:
                waiting.clock.sleep(left_s)
            poll_s = min(1.5 * poll_s, POLL_S)

        return poll(has_spread, within_s=math.inf, say=say, pause=pause, queried=partial(queried_node, self._agent))

    def _request_fetch(self, *, patience_s: float) -> None:
        body = {**self._image, "nodes": sorted(self._pending)}
        reasons = self._agent.send("POST", f"/v1/delivery/spread{self._query}", body, _FetchResponse).failed
        self._unreachable_since = {host: self._unreachable_since.get(host, now()) for host in reasons}
        for host, since in self._unreachable_since.items():
            if now() - since >= patience_s:
                self._fail(host, reasons[host])

    def _skip_dead_nodes(self) -> None:
        nodes = self._agent.get("/v1/nodes", dict[str, NodeInfo])
        for host in sorted(self._pending & self._unreachable_since.keys()):
            if host in nodes and nodes[host].state == "dead":
                self._pending.remove(host)
                report_down(self._display, host)

    def _poll(self, ready: int) -> None:
        """The leader responds as soon as `ready` nodes have the image, or else with their progress."""
        path = f"/v1/delivery/status/{quote(self._image['sandbox'])}/{quote(self._image['name'])}?ready={ready}"
        for host, status in self._agent.get(path, dict[str, _ImageStatus]).items():
            if host in self._pending:
                self._update(host, status)

    def _update(self, host: str, status: _ImageStatus) -> None:
        state, error = status.state, status.error or ""
        if state == "ready" and status.id not in (None, self._image["id"]):
            state, error = "failed", "an image of this name exists there with other contents"
        if state == "failed":
            if now() - self._failing_since.setdefault(host, now()) >= ERROR_PERSISTS_S:
                self._fail(host, error)
            return
        self._failing_since.pop(host, None)
        percent = None if status.done is None else int(100 * status.done)
        self._display.node(host, "sending" if state == "receiving" else state, percent)
        if state == "ready":
            self._pending.remove(host)
            self._ready += 1

    def _fail(self, host: str, reason: str) -> None:
        self._pending.remove(host)
        self._failed.append(host)
        self._display.node(host, "failed", error=reason)
