"""Who asks: a node by its signature, a person by a token, this machine, or everybody where nothing is set up."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping
from typing import Final, Protocol

from manor.http.access import FailureLimit, check_permission, is_loopback, token_of
from manor.http.errors import HttpProblem
from manor.trust.errors import BadSignature
from manor.trust.requests import SCHEME, RequestVerifier
from manor.trust.tokens import PERMISSIONS, Identity, Tokens

EVERYBODY: Final = Identity("anonymous", "admin")  # where no tokens are set up
ON_BEHALF_OF: Final = "Manor-For"  # `NAME;ROLE;PATTERN PATTERN`: for whom a node hands a request on; it is signed too
THIS_MACHINE: Final = Identity("local", "viewer")  # any local user, or a container on the host's network

ReadBody = Callable[[], Awaitable[bytes]]


class IncomingRequest(Protocol):
    """What is looked at of a request."""

    @property
    def method(self) -> str: ...
    @property
    def raw_path(self) -> str: ...
    @property
    def remote(self) -> str | None: ...
    @property
    def secure(self) -> bool: ...
    @property
    def headers(self) -> Mapping[str, str]: ...


class Authenticator:
    """Keys and tokens of one service, and what it remembers of those who had wrong ones."""

    def __init__(self, tokens: Tokens | None, verifier: RequestVerifier | None, *, open_to_loopback: bool) -> None:
        self.tokens = tokens
        self.verifier = verifier
        self.tokens_in_clear = True  # whether tokens are taken from others where nothing hides them on their way
        self._open_to_loopback = open_to_loopback
        self._failures = FailureLimit()
        self._failed_sign_ins = FailureLimit()  # apart: an open page's old cookie must not keep its user out

    async def identify(self, request: IncomingRequest, access: str, read_body: ReadBody) -> Identity | None:
        """Who it is, as far as that can be told.

        Raises:
            HttpProblem: 401 for wrong credentials, 429 after too many of them; neither where access is `-`.
        """
        try:
            return await self._identify(request, read_body)
        except HttpProblem as problem:
            if access == "-" and problem.status in (401, 429):
                return None
            raise

    async def sign_in(self, token: str, remote: str) -> Identity:
        """Whose token a page was given. Raises HttpProblem as `identify`."""
        return await _owner(token, self.tokens or Tokens(()), remote, self._failed_sign_ins)

    def check(self, identity: Identity | None, access: str) -> None:
        """401 for nobody, 403 for somebody who may not."""
        if access == "c" and self.tokens is None and self.verifier is None:
            return  # a node alone on its loopback address, without a key
        if identity is THIS_MACHINE and "v" not in access:
            identity = None  # 401, not 403: it showed no credentials
        check_permission(identity, access)

    async def _identify(self, request: IncomingRequest, read_body: ReadBody) -> Identity | None:
        remote = request.remote or ""
        if request.headers.get("Authorization", "").startswith(f"{SCHEME} "):
            # Not bound by the failures of others: a container must not be able to cut its node off.
            return self._signer(request, await read_body())
        if self.tokens is None:
            return EVERYBODY
        token, _from_cookie = token_of(request.headers)
        if token is None:
            return THIS_MACHINE if self._open_to_loopback and is_loopback(remote) else None
        if not (self.tokens_in_clear or request.secure or is_loopback(remote)):
            text = "a token is taken only over TLS or from this machine; `tls: {require: false}` allows it"
            raise HttpProblem(403, text)
        return await _owner(token, self.tokens, remote, self._failures)

    def _signer(self, request: IncomingRequest, body: bytes) -> Identity:
        if self.verifier is None:
            raise HttpProblem(401, "this node has no cluster key, so it cannot verify a signed request")
        header, asked_by = request.headers["Authorization"], request.headers.get(ON_BEHALF_OF, "")
        path = f"{request.raw_path}\n{asked_by}" if asked_by else request.raw_path
        try:
            node_id = self.verifier.verify(header, method=request.method, path=path, body=body, now=time.time())
        except BadSignature as error:
            raise HttpProblem(401, str(error)) from error
        name, _, rest = asked_by.partition(";")
        role, _, patterns = rest.partition(";")
        if asked_by and role in PERMISSIONS:
            return Identity(name, role, tuple(patterns.split(" ")))
        return Identity(node_id, "node")


async def _owner(token: str, tokens: Tokens, remote: str, failures: FailureLimit) -> Identity:
    identity = tokens.remembered(token)
    if identity is None:
        now = time.monotonic()
        failures.check(remote, now)
        identity = await asyncio.to_thread(tokens.authenticate, token)
        if identity is None:
            failures.failed(remote, now)
            challenge = {"WWW-Authenticate": "Bearer"}
            raise HttpProblem(401, "this token is not known, or no longer", headers=challenge)
    return identity


def on_behalf_of(identity: Identity | None) -> str:
    """The value of `Manor-For` with which a node hands a request on."""
    return "" if identity is None else f"{identity.name};{identity.role};{' '.join(identity.roles_allowed)}"
