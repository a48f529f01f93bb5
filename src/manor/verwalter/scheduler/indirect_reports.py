"""Fetch the reports of unmanaged nodes through followers.

Such a node may have lost only its link to the leader. It still gets traffic, so the service map must follow its
instances. It stays unmanaged, because it cannot confirm a schedule to the leader.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections import defaultdict
from collections.abc import Callable
from typing import Final

import aiohttp
import msgspec

from manor.http.errors import HttpProblem
from manor.model.limits import NODES_MAX
from manor.model.reports import BadReport, NodeReport, Reports
from manor.verwalter.election.membership import NodeState
from manor.verwalter.election.messages import NodeId
from manor.verwalter.election.network import Peers
from manor.verwalter.election.node import Node

log = logging.getLogger(__name__)

FETCH_EVERY_S: Final = 1.0
FETCH_WITHIN_S: Final = 3.0
NODES_AT_ONCE: Final = 16


def current_report(node: Node, reports: Reports) -> NodeReport:
    """Return this node's report, with the present time, from which the receiver derives the clock offset."""
    if (report := reports.latest.get(node.identity.id)) is None:
        raise HttpProblem(503, "this node is starting and has no report yet")
    return msgspec.structs.replace(report, at=node.outside.wall_ms())


class IndirectReports:
    def __init__(self, node: Node, reports: Reports, peers: Peers, wake_round: Callable[[], None]) -> None:
        self._node, self._reports, self._peers, self._wake_round = node, reports, peers, wake_round

    async def run(self) -> None:
        """Fetch reports through followers while this node leads, until cancelled.

        A cluster above the limit is left alone: a report would admit a surplus node.
        """
        while True:
            await asyncio.sleep(FETCH_EVERY_S)
            if self._node.is_leader and len(self._node.membership.known) < NODES_MAX:
                await self._fetch_some()

    async def _fetch_some(self) -> None:
        by_state: dict[NodeState | None, list[NodeId]] = defaultdict(list)
        for id in self._node.membership.known:
            by_state[self._state(id)].append(id)
        if followers := by_state["alive"]:
            random.shuffle(unmanaged := by_state["unmanaged"])
            await asyncio.gather(*(self._fetch(id, random.choice(followers)) for id in unmanaged[:NODES_AT_ONCE]))

    def _state(self, id: NodeId) -> NodeState | None:
        node = self._node
        is_led = node.is_leader and id in node.membership.known
        return node.membership.state(id, node.outside.now(), node.leads_since) if is_led else None

    async def _fetch(self, id: NodeId, follower: NodeId) -> None:
        if (address := self._node.api_address(follower)) is None:
            return
        try:
            async with (
                asyncio.timeout(FETCH_WITHIN_S),
                self._peers.request("GET", address, f"/v1/node_report?node={id}", to=follower) as response,
            ):
                response.raise_for_status()
                body = await response.read()
            if self._state(id) != "unmanaged":  # it may have sent a newer report meanwhile
                return
            _, is_new = self._reports.accept(body, id, self._node.outside.wall_ms())
        except (aiohttp.ClientError, TimeoutError, OSError, BadReport) as error:
            log.debug("report.unfetched node=%s through=%s reason=%r", id, address, error)
            return
        if is_new:
            self._wake_round()
