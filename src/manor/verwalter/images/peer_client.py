"""Signed requests to the delivery API of other nodes."""

from __future__ import annotations

import asyncio
import contextlib
import json
from dataclasses import dataclass
from typing import Final
from urllib.parse import quote

import aiohttp

from manor.http.trust.keys import ClusterKeys
from manor.model.delivery_errors import Busy, DeliveryError, NameTaken, Unreachable
from manor.verwalter.election.network import Peers
from manor.verwalter.election.node import Node

PATH: Final = "/v1/delivery"
TIMEOUT_S: Final = 30.0


@dataclass(frozen=True, slots=True)
class PeerClient:
    node: Node
    peers: Peers

    @property
    def keys(self) -> ClusterKeys | None:
        """The cluster keys. Without them, nodes exchange neither images nor releases."""
        return self.peers.cluster_keys

    async def request(self, to: str, method: str, path: str, body: bytes = b"", timeout_s: float = TIMEOUT_S) -> bytes:
        """Send a request to a node and return the response's body.

        `to` is a node id and `path` is relative to PATH. Raises Unreachable, or DeliveryError for a refusal.
        """
        address = self.node.api_address(to)
        if address is None:
            raise Unreachable("its address is unknown")
        target, headers = f"{PATH}/{quote(path)}", {"Content-Type": "application/json"} if body else {}
        headers["Accept-Encoding"] = "identity"  # gzip is slower than the network between nodes
        try:
            async with (
                asyncio.timeout(timeout_s),
                self.peers.request(method, address, target, to=to, body=body, headers=headers) as response,
            ):
                content: bytes = await response.read()
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            raise Unreachable(f"{address} is unreachable: {str(error) or type(error).__name__}") from error
        if response.status != 200:
            with contextlib.suppress(ValueError, KeyError, TypeError):
                text = str(json.loads(content)["error"])
                kind = Busy if response.status == 429 else DeliveryError
                raise NameTaken(text) if response.status == 409 else kind(text)
            raise DeliveryError(f"{address}: HTTP status {response.status}")
        return content
