"""The cluster key: key derivation, key rotation, packet encryption (sealing) and message authentication codes.

`/etc/manor/cluster.key` has one 32-byte secret per line. Each protocol derives its own key (BLAKE2b of `manor:PURPOSE`,
keyed with the secret), so its packets are invalid in any other. The first line seals and signs, and all lines verify.
To rotate without packet loss, add the new key as the second line everywhere, move it up, then remove the old one.

A sealed packet, after its protocol's cleartext header:

    offset  bytes  content
    0       1      key number: the first byte of the cluster key's unkeyed 64-byte BLAKE2b; selects the line
    1       24     random nonce: at 192 bits, no counter is needed
    25      n+16   XChaCha20-Poly1305 (IETF) of the plaintext, with the header as associated data

Sealing does not prevent replay: see `replay.py`.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import hmac
import re
import secrets
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Final

from manor.config.errors import Position
from manor.http.trust.errors import BadSeal, KeyFileError
from manor.http.trust.private_file import read_private_file

CLUSTER_KEY_FILE: Final = Path("/etc/manor/cluster.key")
RECEIVERS_FILE: Final = Path("/etc/manor/receivers.json")  # of `manor alerts`; their URLs are credentials
REMOVED_FILE: Final = Path("/etc/manor/removed")  # the cluster has forgotten this node, and changed its key since
SEALED_RECORD_FILE: Final = Path("/etc/manor/cluster.sealed")  # cantal serves it to nodes that missed a rotation

KEY_BYTES: Final = 32
NONCE_BYTES: Final = 24
TAG_BYTES: Final = 16
MAC_BYTES: Final = 32
SEAL_OVERHEAD: Final = 1 + NONCE_BYTES + TAG_BYTES  # bytes a sealed packet is longer than its plain text
KEY_FILE_BYTES_MAX: Final = 64 * 1024
KEYS_MAX: Final = 16  # a rotation needs two; each wrong packet may cost one try per key with its number

_HEX: Final = re.compile(r"[0-9A-Fa-f]{64}")
_BASE64: Final = re.compile(r"[A-Za-z0-9+/]{43}=")


@dataclass(frozen=True, slots=True)
class PurposeKey:
    """The key derived from one line of the key file for one purpose."""

    number: int  # 0..255, of the cluster key, so the same for all purposes
    secret: bytes = field(repr=False)


@dataclass(frozen=True, slots=True)
class PurposeKeys:
    """The keys of one purpose: the first seals and signs, all are accepted."""

    keys: tuple[PurposeKey, ...]

    def seal(self, header: bytes, plain: bytes) -> bytes:
        """Encrypt; returns key number, nonce and ciphertext. `header` is authenticated but not encrypted."""
        from nacl.bindings import crypto_aead_xchacha20poly1305_ietf_encrypt  # deferred: most programs never encrypt

        key = self.keys[0]
        nonce = secrets.token_bytes(NONCE_BYTES)
        return (
            bytes([key.number]) + nonce + crypto_aead_xchacha20poly1305_ietf_encrypt(plain, header, nonce, key.secret)
        )

    def open(self, header: bytes, sealed: bytes) -> bytes:
        """Verify and decrypt.

        Raises:
            BadSeal: truncated, sealed with an unknown key, or tampered with.
        """
        if len(sealed) < SEAL_OVERHEAD:
            raise BadSeal(f"sealed packet of {len(sealed)} bytes; the minimum is {SEAL_OVERHEAD}")
        from nacl.bindings import crypto_aead_xchacha20poly1305_ietf_decrypt
        from nacl.exceptions import CryptoError

        nonce, ciphertext = sealed[1 : 1 + NONCE_BYTES], sealed[1 + NONCE_BYTES :]
        candidates = [key for key in self.keys if key.number == sealed[0]]
        for key in candidates:  # two keys may have one number, once in 256 pairs
            try:
                return crypto_aead_xchacha20poly1305_ietf_decrypt(ciphertext, header, nonce, key.secret)
            except CryptoError:
                continue
        reason = "the packet was changed" if candidates else "no key with its number is in the key file"
        raise BadSeal(f"sealed packet with key number {sealed[0]} does not open; {reason}")

    def mac(self, data: bytes) -> bytes:
        """Return the 32-byte message authentication code of the data."""
        return _mac(self.keys[0].secret, data)

    def verify_mac(self, data: bytes, mac: bytes) -> bool:
        """Check a MAC against all keys, in constant time."""
        matches = [hmac.compare_digest(_mac(key.secret, data), mac) for key in self.keys]
        return any(matches)


class ClusterKeys:
    """All keys of the key file, in its order. Never printed, never compared, only derived from."""

    __slots__ = ("_secrets", "purpose")

    def __init__(self, secrets_: Sequence[bytes]) -> None:
        assert secrets_ and all(len(secret) == KEY_BYTES for secret in secrets_)
        self._secrets = tuple(secrets_)
        self.purpose = cache(self._derive)  # cached: needed for every packet

    @classmethod
    def read(cls, path: Path = CLUSTER_KEY_FILE) -> ClusterKeys:
        """The keys of a file.

        Raises:
            KeyFileError: not there, readable by others, empty, or a line that is no key.
        """
        content = read_private_file(path, bytes_max=KEY_FILE_BYTES_MAX, refused=KeyFileError)
        return cls.parse(content.decode("utf-8", errors="replace"), str(path))

    @classmethod
    def parse(cls, text: str, file: str) -> ClusterKeys:
        """The keys of a file's text; `file` is its name in messages."""
        found: list[bytes] = []
        for number, line in enumerate(text.splitlines(), start=1):
            word = line.partition("#")[0].strip()
            if not word:
                continue
            at = Position(file, number, len(line) - len(line.lstrip()) + 1)
            secret = _decode(word)
            if secret is None:
                raise KeyFileError(f"{at}: invalid key; expected 32 bytes in base64 or hex")
            if secret in found:
                raise KeyFileError(f"{at}: duplicate key; remove this line")
            found.append(secret)
        if not found:
            raise KeyFileError(f"{file}:1:1: no key in this file; `verwalter-ctl key generate` prints one")
        if len(found) > KEYS_MAX:
            raise KeyFileError(f"{file}:1:1: {len(found)} keys; at most {KEYS_MAX} are accepted")
        return cls(found)

    def _derive(self, purpose: str) -> PurposeKeys:
        return PurposeKeys(
            tuple(
                PurposeKey(
                    number=hashlib.blake2b(secret).digest()[0],
                    secret=hashlib.blake2b(f"manor:{purpose}".encode(), key=secret, digest_size=KEY_BYTES).digest(),
                )
                for secret in self._secrets
            )
        )


def generate_key() -> str:
    """A new line for a key file."""
    return secrets.token_hex(KEY_BYTES)


def _mac(secret: bytes, data: bytes) -> bytes:
    return hashlib.blake2b(data, key=secret, digest_size=MAC_BYTES).digest()


def _decode(word: str) -> bytes | None:
    if _HEX.fullmatch(word):
        return bytes.fromhex(word)
    if _BASE64.fullmatch(word):
        try:
            return base64.b64decode(word, validate=True)
        except binascii.Error:
            return None
    return None
