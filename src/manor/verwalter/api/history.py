"""Handlers for the history of scheduling decisions, gathered from all present and former leaders."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Mapping
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any, Final

from manor.http.errors import HttpProblem
from manor.http.message import Request
from manor.http.routes import Handler
from manor.model.responses import Decision, Decisions
from manor.verwalter.api.forwarding import Forwarding, call, was_forwarded
from manor.verwalter.decision_log import DecisionLog, Search, merge
from manor.verwalter.election.node import Node

COUNT_MAX: Final = 5_000
PEER_TIMEOUT_S: Final = 4.0
PEERS_AT_ONCE: Final = 32


class HistoryHandlers:
    def __init__(self, node: Node, log: DecisionLog, forwarding: Forwarding) -> None:
        self._node, self._log, self._forwarding = node, log, forwarding
        self._epoch = -1
        self._has_led: dict[str, bool] = {}  # by node id; it changes only with an election

    async def decisions(self, request: Request) -> Decisions:
        query, count = request.query, parse_count(request.query)
        search = Search(
            since=_parse_time(query, "since") or 0,
            until=_parse_time(query, "until"),
            role=query.get("role", ""),
            host=query.get("host", ""),
            text=query.get("text", ""),
            idle=query.get("idle") == "1",
        )
        own = await asyncio.to_thread(self._log.search, search, count + 1)
        others, unreachable = ([], []) if was_forwarded(request) else await self._search_other_leaders(request, search)
        merged = merge([*own, *(decision for found in others for decision in found.decisions)])
        return Decisions(
            decisions=merged[:count],
            truncated=len(merged) > count or any(found.truncated for found in others),
            unreachable=unreachable,
            has_led=self._log.has_rounds(),
        )

    async def _search_other_leaders(self, request: Request, search: Search) -> tuple[list[Decisions], list[str]]:
        """Return the responses of the nodes that may have led, and the names of those that gave none."""
        responses: list[Decisions] = []
        unreachable: list[str] = []
        election, membership, slots = self._node.election, self._node.membership, asyncio.Semaphore(PEERS_AT_ONCE)
        if self._epoch != election.epoch:
            self._epoch, self._has_led = election.epoch, {}

        async def add(id: str, hostname: str) -> None:
            try:
                if id not in membership.responsive or membership.is_called_dead(id):
                    raise TimeoutError
                async with slots, asyncio.timeout(PEER_TIMEOUT_S):
                    found = await self._forwarding.fetch(replace(request, path="/v1/decisions"), id, Decisions)
            except (HttpProblem, TimeoutError):
                unreachable.append(hostname)
            else:
                self._has_led[id] = found.has_led
                responses.append(found)

        leaders = [
            member for id, member in membership.members.items() if id == election.leader or self._has_led.get(id, True)
        ]
        await asyncio.gather(*(add(leader.id, leader.hostname) for leader in leaders))
        return responses, sorted(unreachable)

    def where_stored(self, handler: Handler) -> Handler:
        """Run the handler on the node that made the round `{id}`; if that is unknown, on the leader."""
        on_leader, on_named_node = self._forwarding.by_leader(handler), self._forwarding.anywhere(handler)

        async def handle(request: Request) -> Any:
            if was_forwarded(request):
                return await call(handler, request)
            decision = await self._find(request)
            if decision is None:
                return await call(on_leader, request)
            return await call(on_named_node, replace(request, query={"node": decision.leader}))

        return handle

    async def _find(self, request: Request) -> Decision | None:
        id = request.parameters["id"]
        match = re.fullmatch(r"([0-9]{13})(-[0-9]+)?", id)
        if match is None:
            return None
        found = await self.decisions(replace(request, query={"since": match[1], "until": match[1], "idle": "1"}))
        return next((decision for decision in found.decisions if decision.id in (id, match[1])), None)


def parse_count(query: Mapping[str, str]) -> int:
    text = query.get("last", "200")
    if re.fullmatch("[0-9]{1,9}", text) is None:
        raise HttpProblem(400, "`last` must be a number")
    return max(1, min(int(text), COUNT_MAX))


def _parse_time(query: Mapping[str, str], name: str) -> int | None:
    text = query.get(name)
    if not text:
        return None
    if re.fullmatch("[0-9]{1,15}", text):
        return int(text)
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        raise HttpProblem(400, f"`{name}` must be milliseconds since 1970 or a time like 2027-01-01T12:00Z") from None
    return int(moment.replace(tzinfo=moment.tzinfo or UTC).timestamp() * 1000)
