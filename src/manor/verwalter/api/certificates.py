"""Certificate routes: list, add, remove and renew for users, and the encrypted exchange of state between nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from typing import Final

import aiohttp
import msgspec

from manor.http.errors import HttpProblem
from manor.http.message import Request, Response
from manor.http.routes import Route
from manor.model.responses import CertificateInfo
from manor.trust.errors import BadSeal
from manor.trust.keys import PurposeKeys
from manor.verwalter.api.forwarding import Forwarding
from manor.verwalter.certificates.replica import ReplicationFailed, Sync
from manor.verwalter.certificates.service import CertificateService, now_ms
from manor.verwalter.certificates.state import Certificate, Step, encode
from manor.verwalter.certificates.worker import run_in_worker
from manor.verwalter.election.network import Peers
from manor.verwalter.election.node import Node

SYNC_PATH: Final = "/v1/certificates/sync"
SYNC_TIMEOUT_S: Final = 5.0
SYNC_BYTES_MAX: Final = 32 << 20  # about 8,000 certificates
BINARY: Final = "application/octet-stream"


class PeerTransport:
    """Carries the state between nodes. It holds private keys, so it is sealed with the cluster key."""

    def __init__(self, node: Node, peers: Peers) -> None:
        self._node, self._peers = node, peers

    def term(self) -> int | None:
        return self._node.election.epoch if self._node.is_leader else None

    def peers(self) -> Collection[str]:
        return self._node.membership.known

    async def exchange(self, peer: str, message: Sync) -> Sync:
        address = self._node.api_address(peer)
        if address is None or peer not in self._node.membership.responsive:
            raise ReplicationFailed(f"{peer} does not respond")
        body, headers = self.seal(message), {"Content-Type": BINARY}
        try:
            async with (
                asyncio.timeout(SYNC_TIMEOUT_S),
                self._peers.request("POST", address, SYNC_PATH, to=peer, body=body, headers=headers) as response,
            ):
                response.raise_for_status()
                return self.unseal(await response.read())
        except (aiohttp.ClientError, OSError) as error:
            raise ReplicationFailed(f"{address}: {error}") from error

    def seal(self, message: Sync) -> bytes:
        return self._keys().seal(b"", encode(message))

    def unseal(self, sealed: bytes) -> Sync:
        try:
            return msgspec.json.decode(self._keys().open(b"", sealed), type=Sync)
        except (BadSeal, msgspec.MsgspecError) as error:
            raise ReplicationFailed(f"invalid certificate state: {error}") from error

    def _keys(self) -> PurposeKeys:
        if self._peers.cluster_keys is None:
            raise ReplicationFailed("nodes need a cluster key to share certificates")
        return self._peers.cluster_keys.purpose("certificates")


class CertificateHandlers:
    def __init__(self, service: CertificateService, transport: PeerTransport) -> None:
        self._service, self._transport = service, transport

    def routes(self, forwarding: Forwarding) -> tuple[Route, ...]:
        """Return the certificate routes.

        `add` is never forwarded: that would send the private key between nodes unencrypted.
        """
        return (
            Route("GET", "/v1/certificates", forwarding.by_leader_if_any(lambda _request: self.describe())),
            Route("POST", "/v1/certificates/add", self.add, "a"),
            Route("POST", "/v1/certificates/remove", self.remove, "a"),
            Route("POST", "/v1/certificates/renew", forwarding.by_leader(self.renew), "a"),
            Route("POST", SYNC_PATH, self.sync, "c", body_bytes_max=SYNC_BYTES_MAX, json_body=False, changes=False),
        )

    def describe(self) -> list[CertificateInfo]:
        return self._service.describe()

    async def add(self, request: Request) -> list[CertificateInfo]:
        # Key and chain in one text. The audit log hides fields with "secret" in their name.
        pem = _field(request, "secret_pem")
        outcome = await run_in_worker(Step(action="validate", certificate=Certificate(chain=pem, key=pem)))
        if (certificate := outcome.certificate) is None:
            raise HttpProblem(400 if outcome.failure == "refused" else 500, str(outcome.error))
        if certificate.not_after <= now_ms():
            raise HttpProblem(400, "the certificate has expired")
        if certificate.not_before > now_ms():
            raise HttpProblem(400, "the certificate is not valid yet")
        return await self._change(lambda: self._service.set_own(certificate.names[0], certificate))

    async def remove(self, request: Request) -> list[CertificateInfo]:
        domain = _field(request, "domain").lower()

        def remove() -> None:
            own = self._service.replica.state.own
            if not own.get(domain, Certificate()).names:
                known = ", ".join(name for name, certificate in own.items() if certificate.names) or "none"
                raise HttpProblem(400, f"no certificate was added as `{domain}`; added are: {known}")
            self._service.set_own(domain, Certificate())

        return await self._change(remove)

    async def renew(self, request: Request) -> list[CertificateInfo]:
        domain = _field(request, "domain").lower()
        if not self._service.is_automatic(domain):
            raise HttpProblem(400, f"`{domain}` is not a domain with an automatic certificate")
        return await self._change(lambda: self._service.renew_now(domain))

    async def _change(self, apply: Callable[[], None]) -> list[CertificateInfo]:
        try:
            await self._service.replica.synchronise()
            apply()
            await self._service.replica.synchronise()
        except ReplicationFailed as error:
            raise HttpProblem(503, str(error)) from error
        return self._service.describe()

    def sync(self, request: Request) -> Response:
        try:
            response = self._service.replica.receive(self._transport.unseal(request.body))
        except ReplicationFailed as error:
            raise HttpProblem(503, str(error)) from error
        return Response(body=self._transport.seal(response), content_type=BINARY)


def _field(request: Request, name: str) -> str:
    document = request.json()
    if not isinstance(document, dict) or not isinstance(value := document.get(name), str):
        raise HttpProblem(400, f"expected an object with the text field `{name}`")
    return value
