"""Fetch the schedule from another follower while the link to the leader is broken.

Without it, this node would send its clients to the instances that were ready when the link broke.
"""

from __future__ import annotations

import asyncio
import logging
import random
from typing import Final

import aiohttp
import msgspec

from manor.verwalter.election.messages import NodeId
from manor.verwalter.election.network import DownloadFailed, Network, Peers
from manor.verwalter.election.replication import Fetch

log = logging.getLogger(__name__)

ASK_EVERY_S: Final = 1.0
ANSWER_WITHIN_S: Final = 2.0


class _Status(msgspec.Struct):
    schedule_id: str | None = None  # only set while the peer has its leader's schedule


class IndirectSchedules:
    def __init__(self, network: Network, peers: Peers) -> None:
        self._network, self._node, self._peers = network, network.node, peers
        self._fetched: str | None = None  # the last hash

    async def run(self) -> None:
        """Fetch the schedule from peers whenever this node lacks it, until cancelled.

        Peers are tried in turn, and one that has the schedule is asked again.
        """
        node, untried = self._node, list[NodeId]()
        while True:
            lacked = node.transport.lacks_schedule  # an election or a download usually ends within the pause
            await asyncio.sleep(ASK_EVERY_S)
            if not (lacked and node.transport.lacks_schedule):
                continue
            others = node.membership.responsive - {node.election.leader}
            untried = [peer for peer in untried if peer in others] or random.sample(list(others), len(others))
            if untried and not await self._fetch_from(untried[-1]):
                untried.pop()

    async def _fetch_from(self, peer: NodeId) -> bool:
        if (address := self._node.api_address(peer)) is None:
            return False
        try:
            async with (
                asyncio.timeout(ANSWER_WITHIN_S),
                self._peers.request("GET", address, "/v1/status", to=peer) as response,
            ):
                response.raise_for_status()
                hash = msgspec.json.decode(await response.read(), type=_Status).schedule_id
            if hash is not None and hash != self._fetched:
                known = self._node.transport.last_known
                self._node.relayed(await self._network.get_schedule(Fetch(hash, peer), address, known))
                self._fetched = hash
        except (aiohttp.ClientError, TimeoutError, OSError, msgspec.DecodeError, DownloadFailed) as error:
            log.debug("schedule.unfetched through=%s reason=%r", address, error)
            return False
        return hash is not None
