"""Signed HTTP requests between nodes: `Authorization: Manor TIME:NONCE:FROM:TO:MAC`.

TIME is milliseconds since 1970 in decimal, NONCE 16 random bytes in hex, FROM and TO the ids of sender and recipient,
MAC in hex. The MAC is over these lines, joined by newlines: `manor-request.2`, method, path with query as sent, TIME,
NONCE, FROM, TO, the BLAKE2b (32 bytes, hex) of the body. A request is valid for a minute around its TIME, only once,
and only for its recipient.

A clock that is set back makes old requests valid again. They are recognised by their nonces, of which the verifier
keeps the last `_EXPIRED_MAX`. Refusing all of that period instead would cut off a node whose clock was ahead.
"""

from __future__ import annotations

import hashlib
import heapq
import re
import secrets
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from manor.http.trust.errors import BadSignature, KeyFileError
from manor.http.trust.keys import CLUSTER_KEY_FILE, ClusterKeys, PurposeKeys

Signer = Callable[[str, str, bytes], str]  # method, path with query, body -> the value of `Authorization`

MACHINE_ID_FILE: Final = Path("/etc/machine-id")
SCHEME: Final = "Manor"
WINDOW_S: Final = 60.0  # the tolerated clock skew, in either direction
NONCE_BYTES: Final = 16
NONCES_MAX: Final = 200_000  # 1,000 nodes sending one request a second, for two windows, and as much again
_EXPIRED_MAX: Final = 32_768
_EXPIRED_BYTES: Final = 8  # of each such nonce

assert NONCES_MAX >= 1_000 * 2 * WINDOW_S

_HEADER: Final = re.compile(
    r"Manor (\d{1,15}):([0-9a-f]{32}):([A-Za-z0-9._-]{1,64}):([A-Za-z0-9._-]{0,64}):([0-9a-f]{64})"
)


def sign(
    keys: PurposeKeys,
    *,
    method: str,
    path: str,
    body: bytes,
    node_id: str,
    now: float,
    to: str = "",
    nonce: bytes | None = None,
) -> str:
    """The value of `Authorization` for one request.

    Args:
        path: as it stands in the request line, with the query.
        node_id: 1 to 64 letters, digits, dots, underscores and dashes.
        now: seconds since 1970.
        to: the recipient's id.
        nonce: 16 bytes, for tests only; random if not given.
    """
    sent_at = str(int(now * 1000))
    nonce_text = (nonce if nonce is not None else secrets.token_bytes(NONCE_BYTES)).hex()
    mac = keys.mac(_signed(method, path, sent_at, nonce_text, node_id, to, body))
    value = f"{SCHEME} {sent_at}:{nonce_text}:{node_id}:{to}:{mac.hex()}"
    assert _HEADER.fullmatch(value), f"node id `{node_id}` cannot be signed with"
    return value


def sign_as_this_machine(
    file: Path = CLUSTER_KEY_FILE, *, purpose: str = "node-report", node_id: str | None = None
) -> Signer | None:
    """Let a command without a token authenticate to a local agent with the cluster key; None if it is unreadable.

    Args:
        purpose: `node-report` for verwalter, `peer` for cantal.
        node_id: the agent's id, by default the machine id.
    """
    try:
        keys = ClusterKeys.read(file).purpose(purpose)
        own_id = node_id or MACHINE_ID_FILE.read_text().strip()
    except (KeyFileError, OSError):
        return None
    return lambda method, path, body: sign(
        keys, method=method, path=path, body=body, node_id=own_id, to=own_id, now=time.time()
    )


class RequestVerifier:
    """Verifies signatures and rejects replays. Keep one per server; only valid requests use memory."""

    def __init__(self, keys: PurposeKeys, own_id: str | None = None) -> None:
        """With `own_id` requests for anybody else are refused."""
        self._keys = keys
        self._own_id = own_id
        self._seen: set[str] = set()
        self._by_age: list[tuple[int, str]] = []  # heap of (TIME, NONCE) of what is in _seen
        self._expired = bytearray()  # the nonces that have left `_seen`, oldest first
        self._expired_until_ms = 0  # the latest TIME among them

    def take_keys(self, keys: PurposeKeys) -> None:
        """Switch to reloaded keys, keeping the nonces already seen."""
        self._keys = keys

    def verify(self, header: str, *, method: str, path: str, body: bytes, now: float) -> str:
        """The id of the node that signed.

        Raises:
            BadSignature: the reason in one line, safe to send to the client.
        """
        match = _HEADER.fullmatch(header)
        if match is None:
            raise BadSignature("not a signed request; expected `Manor TIME:NONCE:FROM:TO:MAC`")
        sent_at, nonce, node_id, to, mac = match.groups()
        if not self._keys.verify_mac(_signed(method, path, sent_at, nonce, node_id, to, body), bytes.fromhex(mac)):
            raise BadSignature("wrong signature; both nodes need the same cluster key")
        if self._own_id is not None and to != self._own_id:
            raise BadSignature(f"signed for `{to}`; this node is `{self._own_id}`")
        sent_at_ms, now_ms = int(sent_at), int(now * 1000)
        if abs(sent_at_ms - now_ms) > WINDOW_S * 1000:
            raise BadSignature(
                f"signed {abs(sent_at_ms - now_ms) / 1000:.0f} s from now by our clock; the clock skew limit is 60 s"
            )
        self._forget(before_ms=now_ms - int(WINDOW_S * 1000))
        if nonce in self._seen or (sent_at_ms <= self._expired_until_ms and _shortened(nonce) in self._expired):
            raise BadSignature("replayed request; a signature is valid once")
        if len(self._seen) >= NONCES_MAX:
            raise BadSignature(f"more than {NONCES_MAX} signed requests in two minutes; try again later")
        self._seen.add(nonce)
        heapq.heappush(self._by_age, (sent_at_ms, nonce))
        return node_id

    def _forget(self, *, before_ms: int) -> None:
        while self._by_age and self._by_age[0][0] < before_ms:
            sent_at_ms, nonce = heapq.heappop(self._by_age)
            self._seen.discard(nonce)
            self._expired += _shortened(nonce)
            self._expired_until_ms = max(self._expired_until_ms, sent_at_ms)
        del self._expired[: -_EXPIRED_MAX * _EXPIRED_BYTES]


def _shortened(nonce: str) -> bytes:
    return bytes.fromhex(nonce)[-_EXPIRED_BYTES:]


def _signed(method: str, path: str, sent_at: str, nonce: str, node_id: str, to: str, body: bytes) -> bytes:
    body_hash = hashlib.blake2b(body, digest_size=32).hexdigest()
    return "\n".join(["manor-request.2", method, path, sent_at, nonce, node_id, to, body_hash]).encode()
