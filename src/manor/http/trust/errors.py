"""Authentication errors.

TrustError
    KeyFileError      the cluster key file is unusable
    TokensFileError   the token file is unusable
    BadSeal           an encrypted packet is from another cluster, or was tampered with
    BadSignature      a signed request is from another cluster, tampered with, expired or replayed
"""

from __future__ import annotations

from manor.config.errors import ManorError


class TrustError(ManorError):
    """Base class. No message contains any part of a key or token."""


class KeyFileError(TrustError):
    """/etc/manor/cluster.key:3:1: invalid key; expected 32 bytes in base64 or hex"""


class TokensFileError(TrustError):
    """/etc/manor/tokens.yaml:2:11: unknown role `root`; expected viewer, operator, deployer or admin"""


class BadSeal(TrustError):
    """A packet that fails decryption. Receivers count and drop it without a response."""


class BadSignature(TrustError):
    """A request between nodes that does not verify; the text is the reason."""
