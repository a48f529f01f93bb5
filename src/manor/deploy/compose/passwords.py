"""Hash passwords for nginx: SHA-512 crypt, with its fewest rounds, because every request is checked."""

from __future__ import annotations

import hmac
from typing import Final

ROUNDS: Final = 1000


def hash_password(user: str, password: bytes, seed: str) -> str:
    """Return a password's hash.

    The salt is derived from the user and the project's seed, so an unchanged password changes no release.
    """
    from passlib.hash import sha512_crypt  # few projects need it

    salt = hmac.new(seed.encode(), f"basic-auth\0{user}".encode(errors="replace"), "sha256").hexdigest()[:16]
    return str(sha512_crypt.using(rounds=ROUNDS, salt=salt).hash(password))
