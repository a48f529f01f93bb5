"""Handing a request on, to the leader or to a named node, once and signed; and to the local cantal."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Any, Final
from urllib.parse import quote, urlencode

import aiohttp

from manor.http.access import check_origin, check_permission, token_of
from manor.http.auth import ON_BEHALF_OF, on_behalf_of
from manor.http.errors import HttpProblem
from manor.http.formats import Format
from manor.http.message import Request, Response
from manor.http.routes import Handler
from manor.verwalter.election.network import Peers
from manor.verwalter.election.node import Node

WITHIN_S: Final = 130.0  # an action may wait two minutes
LOOK_EVERY_S: Final = 0.25  # while an answer is awaited: does the other one still live?
ANSWER_OF_DEAD_S: Final = 3.0  # cantal may be wrong, or have ended alone
PASSED_ON: Final = ("ETag", "Content-Range", "Accept-Ranges", "Location")
ASKED_ON: Final = ("If-None-Match", "Range", "Content-Type")


class Forwarding:
    """The way to other nodes."""

    def __init__(self, node: Node, peers: Peers) -> None:
        self._node, self._peers = node, peers

    def anywhere(self, handler: Handler) -> Handler:
        """Answered here, or by the node that `?node=NAME` names."""

        async def handle(request: Request) -> Any:
            name = request.query.get("node")
            if name is not None and name != self._node.identity.hostname and not _was_handed_on(request):
                return await self._hand_on(request, self._named(name))
            return await _called(handler, request)

        return handle

    def by_leader(self, handler: Handler) -> Handler:
        """Answered by the leader."""

        async def handle(request: Request) -> Any:
            if self._node.is_leader:
                return await _called(handler, request)
            leader = self._node.election.leader
            if leader is None or _was_handed_on(request) or self._peers.cluster_keys is None:
                raise not_leader(self._node)
            return await self._hand_on(request, leader)

        return handle

    def by_leader_if_any(self, handler: Handler) -> Handler:
        """The leader knows best; without one this node says what it knows."""
        with_leader = self.by_leader(handler)

        async def handle(request: Request) -> Any:
            try:
                return await with_leader(request)
            except HttpProblem as problem:
                if problem.status != 503:
                    raise
                return await _called(handler, request)

        return handle

    def _named(self, name: str) -> str:
        members = self._node.membership.members.values()
        found = next((member.id for member in members if name in (member.hostname, member.id)), None)
        if found is None:
            known = ", ".join(sorted({self._node.identity.hostname, *(member.hostname for member in members)}))
            raise HttpProblem(404, f"no such node `{name}`; there are {known}")
        return found

    async def _hand_on(self, request: Request, to: str) -> Response:
        address = self._node.api_address(to)
        if address is None or self._peers.cluster_keys is None:
            text = "without a cluster key nodes do not answer for each other"
            raise HttpProblem(503, f"{text}; ask {address or to} itself", details={"address": address})
        suffix = "" if request.format is Format.JSON else f".{request.format.value}"
        query = urlencode(dict(request.query))
        path = f"{quote(request.path)}{suffix}{'?' if query else ''}{query}"
        headers = {name: request.headers[name] for name in ASKED_ON if name in request.headers}

        async def ask() -> Response:
            async with self._peers.request(
                request.method, address, path, to=to, body=request.body, headers=headers,
                on_behalf_of=on_behalf_of(request.identity),
            ) as answer:  # fmt: skip
                return await _passed_on(answer)

        try:
            async with asyncio.timeout(WITHIN_S):
                return await self._unless_lost(asyncio.ensure_future(ask()), to, is_question=request.method == "GET")
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            raise HttpProblem(503, f"{address} does not answer: {error or type(error).__name__}") from error

    async def _unless_lost(self, answer: asyncio.Future[Response], to: str, *, is_question: bool) -> Response:
        """A machine without power closes no connection: the network alone would let us wait for minutes.

        Whoever led and is replaced has lost every question; what it was told to do it may still have done.
        """
        leader, members, began = self._node.election.leader, self._node.membership, time.monotonic()
        try:
            while not (await asyncio.wait({answer}, timeout=LOOK_EVERY_S))[0]:
                is_replaced = to == leader != self._node.election.leader
                is_dead = members.is_called_dead(to) and time.monotonic() - began > ANSWER_OF_DEAD_S
                if to not in members.responsive or (is_question and (is_replaced or is_dead)):
                    raise TimeoutError("it is taken for dead")
            return answer.result()
        finally:
            answer.cancel()


class Cantal:
    """`/cantal/PATH` is PATH of the local agent, so that one address is enough for pages."""

    def __init__(self, session: aiohttp.ClientSession, url: str) -> None:
        self._session, self._url = session, url

    async def answer(self, request: Request) -> Response:
        path = f"/{quote(request.parameters['path'])}"
        headers = {name: request.headers[name] for name in ASKED_ON if name in request.headers}
        if request.method != "GET" and not path.startswith("/api/"):  # a change, not a PromQL query
            token, from_cookie = token_of(request.headers)
            check_origin(request.headers.get("Origin"), request.headers.get("Host"), cookie=from_cookie)
            check_permission(request.identity, "o")
            if token is not None:
                headers["Authorization"] = f"Bearer {token}"
        suffix = "" if request.format is Format.JSON else f".{request.format.value}"
        try:
            async with (
                asyncio.timeout(WITHIN_S),
                self._session.request(
                    request.method, f"{self._url}{path}{suffix}", params=dict(request.query), data=request.body or None,
                    headers=headers,
                ) as answer,
            ):  # fmt: skip
                return await _passed_on(answer)
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            raise HttpProblem(503, f"cantal does not answer: {error or type(error).__name__}") from error


async def _passed_on(answer: aiohttp.ClientResponse) -> Response:
    headers = {name: answer.headers[name] for name in PASSED_ON if name in answer.headers}
    content_type = answer.headers.get("Content-Type", "application/json")
    return Response(body=await answer.read(), status=answer.status, content_type=content_type, headers=headers)


async def _called(handler: Handler, request: Request) -> Any:
    result = handler(request)
    return await result if asyncio.iscoroutine(result) else result


def blocking(handler: Callable[[Request], Any]) -> Handler:
    """A handler that reads files, called in a thread."""

    async def handle(request: Request) -> Any:
        return await asyncio.to_thread(handler, request)

    return handle


def _was_handed_on(request: Request) -> bool:
    return ON_BEHALF_OF in request.headers


def not_leader(node: Node) -> HttpProblem:
    """The refusal of a node that does not lead, with the address of the one that does."""
    address = node.api_address(node.election.leader)
    text = "this node does not lead; " + (f"{address} does" if address else "no leader is known")
    return HttpProblem(503, text, code="not-leader", details={"leader": address})
