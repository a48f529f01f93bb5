"""Certificate routes: list, add, remove and renew for users, and the encrypted exchange of state between nodes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from manor.http.errors import HttpProblem
from manor.http.message import Request, Response
from manor.http.routes import Route
from manor.model.responses import CertificateInfo
from manor.verwalter.api.forwarding import Forwarding
from manor.verwalter.api.sealed_transport import SYNC_BYTES_MAX, SealedTransport
from manor.verwalter.certificates.service import CertificateService, now_ms
from manor.verwalter.certificates.state import Certificate, State, Step
from manor.verwalter.certificates.worker import run_in_worker
from manor.verwalter.election.network import Peers
from manor.verwalter.election.node import Node
from manor.verwalter.replica import ReplicationFailed, Sync

SYNC_PATH: Final = "/v1/certificates/sync"


class PeerTransport(SealedTransport[State]):
    """Carries the certificates between nodes."""

    def __init__(self, node: Node, peers: Peers) -> None:
        super().__init__(node, peers, "certificates", Sync[State])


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
        return self._transport.respond(self._service.replica, request)


def _field(request: Request, name: str) -> str:
    document = request.json()
    if not isinstance(document, dict) or not isinstance(value := document.get(name), str):
        raise HttpProblem(400, f"expected an object with the text field `{name}`")
    return value
