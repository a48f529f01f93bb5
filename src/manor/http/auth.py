"""Authentication: nodes by request signature, users by bearer token or cookie.

Without a token file, every caller is an admin. With one, a service may still let loopback clients read.
"""

from __future__ import annotations

import asyncio
import hashlib
import time
from collections.abc import Awaitable, Callable, Mapping
from typing import Final, Protocol

from manor.http.access import FailureLimit, check_permission, is_loopback, token_of
from manor.http.errors import HttpProblem
from manor.http.trust.errors import BadSignature
from manor.http.trust.requests import SCHEME, RequestVerifier
from manor.http.trust.tokens import PERMISSIONS, Identity, Tokens

# Every caller has this identity when there is no token file.
EVERYBODY: Final = Identity("anonymous", "admin")
# This signed header names the user of a forwarded request, as `NAME;ROLE;PATTERN PATTERN`.
ON_BEHALF_OF: Final = "Manor-For"
# This identity stands for any local user, or a container on the host's network.
THIS_MACHINE: Final = Identity("local", "viewer")

ReadBody = Callable[[], Awaitable[bytes]]


class IncomingRequest(Protocol):
    """The parts of a request that authentication reads."""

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
    """One service's keys, tokens and lockout state."""

    def __init__(self, tokens: Tokens | None, verifier: RequestVerifier | None, *, open_to_loopback: bool) -> None:
        self.tokens = tokens
        self.verifier = verifier
        # Whether remote clients may send tokens without TLS.
        self.tokens_in_clear = False
        # Whether remote clients need no credentials while there are no tokens.
        self.is_open_without_tokens = True
        self._open_to_loopback = open_to_loopback
        self._failures = FailureLimit()
        # This is separate, so that a stale cookie cannot block a new login.
        self._failed_sign_ins = FailureLimit()

    async def identify(self, request: IncomingRequest, access: str, read_body: ReadBody) -> Identity | None:
        """Return the caller's identity, or None for an anonymous caller.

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
        """Verify a token entered in the web UI. Raises HttpProblem like `identify`."""
        return await _verify_token(token, self.tokens or Tokens(()), remote, self._failed_sign_ins)

    def check(self, identity: Identity | None, access: str) -> None:
        """401 if the caller is not authenticated, 403 if its role lacks the permission."""
        # A standalone node may run without authentication.
        if access == "c" and self.tokens is None and self.verifier is None:
            return
        if identity is THIS_MACHINE and "v" not in access:
            # The caller showed no credentials, so the response is 401 rather than 403.
            identity = None
        check_permission(identity, access)

    async def _identify(self, request: IncomingRequest, read_body: ReadBody) -> Identity | None:
        remote = request.remote or ""
        if request.headers.get("Authorization", "").startswith(f"{SCHEME} "):
            # Exempt from the lockout: a container shares its node's address and could otherwise isolate it.
            return self._verify_signature(request, await read_body())
        if self.tokens is None:
            if self.is_open_without_tokens or is_loopback(remote):
                return EVERYBODY
            raise HttpProblem(401, "this agent has no tokens, so it serves no other host; give it a token file")
        token, _from_cookie = token_of(request.headers)
        if token is None:
            return THIS_MACHINE if self._open_to_loopback and is_loopback(remote) else None
        if not (self.tokens_in_clear or request.secure or is_loopback(remote)):
            text = "tokens are accepted only over TLS or from this machine; `tls: {require: false}` allows it"
            raise HttpProblem(403, text)
        return await _verify_token(token, self.tokens, remote, self._failures)

    def _verify_signature(self, request: IncomingRequest, body: bytes) -> Identity:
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


async def _verify_token(token: str, tokens: Tokens, remote: str, failures: FailureLimit) -> Identity:
    """Limit failures by token and by name, not by address alone: through SSH, everybody comes from loopback.

    A token that keeps failing counts against its name only once, because its successor may have the same name.
    """
    identity = tokens.remembered(token)
    if identity is None:
        now = time.monotonic()
        by_name = f"{remote} name {_digest(token.partition('.')[0])}"
        by_token = f"{remote} token {_digest(token)}"
        failures.check(by_name, now)
        failures.check(by_token, now)
        identity = await asyncio.to_thread(tokens.authenticate, token)
        if identity is None:
            if not failures.has_failed(by_token, now):
                failures.failed(by_name, now)
            failures.failed(by_token, now)
            challenge = {"WWW-Authenticate": "Bearer"}
            raise HttpProblem(
                401,
                "unknown or expired token; get a new one with `manor login` or `manor token create`",
                headers=challenge,
            )
    return identity


def _digest(text: str) -> str:
    return hashlib.blake2b(text.encode("utf-8", "surrogatepass"), digest_size=16).hexdigest()


def on_behalf_of(identity: Identity | None) -> str:
    """The `Manor-For` value for a forwarded request."""
    return "" if identity is None else f"{identity.name};{identity.role};{' '.join(identity.roles_allowed)}"
