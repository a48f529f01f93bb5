"""The exchange of a replica's state between nodes. It holds secrets, so it is sealed with the cluster key."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from typing import Final, Generic, TypeVar

import aiohttp
import msgspec

from manor.http.errors import HttpProblem
from manor.http.message import Request, Response
from manor.http.trust.errors import BadSeal
from manor.http.trust.keys import PurposeKeys
from manor.verwalter.election.network import Peers
from manor.verwalter.election.node import Node
from manor.verwalter.replica import MergingReplica, ReplicationFailed, Sync

SYNC_TIMEOUT_S: Final = 5.0
SYNC_BYTES_MAX: Final = 32 << 20  # about 8,000 certificates
BINARY: Final = "application/octet-stream"

_State = TypeVar("_State", bound=msgspec.Struct)


class SealedTransport(Generic[_State]):
    """Posts to `/v1/SUBJECT/sync`. The subject is also the purpose of its key."""

    def __init__(self, node: Node, peers: Peers, subject: str, message: type[Sync[_State]]) -> None:
        self._node, self._peers, self._subject, self._message = node, peers, subject, message

    def term(self) -> int | None:
        return self._node.election.epoch if self._node.is_leader else None

    def peers(self) -> Collection[str]:
        return self._node.membership.known

    async def exchange(self, peer: str, message: Sync[_State]) -> Sync[_State]:
        address = self._node.api_address(peer)
        if address is None or peer not in self._node.membership.responsive:
            raise ReplicationFailed(f"{peer} does not respond")
        path, body, headers = f"/v1/{self._subject}/sync", self.seal(message), {"Content-Type": BINARY}
        try:
            async with (
                asyncio.timeout(SYNC_TIMEOUT_S),
                self._peers.request("POST", address, path, to=peer, body=body, headers=headers) as response,
            ):
                response.raise_for_status()
                return self.unseal(await response.read())
        except (aiohttp.ClientError, OSError) as error:
            raise ReplicationFailed(f"{address}: {error}") from error

    def respond(self, replica: MergingReplica[_State], request: Request) -> Response:
        """Handle another node's `exchange`."""
        try:
            response = replica.receive(self.unseal(request.body))
        except ReplicationFailed as error:
            raise HttpProblem(503, str(error)) from error
        return Response(body=self.seal(response), content_type=BINARY)

    def seal(self, message: Sync[_State]) -> bytes:
        return self.keys().seal(b"", msgspec.json.encode(message, order="sorted"))

    def unseal(self, sealed: bytes) -> Sync[_State]:
        try:
            return msgspec.json.decode(self.keys().open(b"", sealed), type=self._message)
        except (BadSeal, msgspec.MsgspecError) as error:
            raise ReplicationFailed(f"invalid state of {self._subject}: {error}") from error

    def keys(self) -> PurposeKeys:
        if self._peers.cluster_keys is None:
            raise ReplicationFailed(f"nodes need a cluster key to share {self._subject}")
        return self._peers.cluster_keys.purpose(self._subject)
