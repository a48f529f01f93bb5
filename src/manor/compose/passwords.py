"""Hash passwords for nginx: SHA-512 crypt, with its fewest rounds, because every request is checked."""

from __future__ import annotations

import hashlib
import hmac
from typing import Final

ROUNDS: Final = 1000
_DIGITS: Final = "./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"


def hash_password(user: str, password: bytes, seed: str) -> str:
    """The salt is derived from the user and the project's seed, so an unchanged password changes no release."""
    salt = hmac.new(seed.encode(), f"basic-auth\0{user}".encode(errors="replace"), "sha256").hexdigest()[:16]
    digest, digits = _digest(password, salt.encode()), ""
    for group in range(21):
        order = [group, group + 21, group + 42]
        order = order[group % 3 :] + order[: group % 3]
        digits += _encode(int.from_bytes(bytes(digest[index] for index in order)), 4)
    return f"$6$rounds={ROUNDS}${salt}${digits}{_encode(digest[63], 2)}"


def _digest(password: bytes, salt: bytes) -> bytes:
    size, alternate = len(password), _sha(password + salt + password)
    bits = b"".join(alternate if bit == "1" else password for bit in reversed(f"{size:b}"))
    digest = _sha(password + salt + (alternate * size)[:size] + bits)
    password, salt = (_sha(password * size) * size)[:size], _sha(salt * (16 + digest[0]))[: len(salt)]
    for number in range(ROUNDS):
        middle = salt * bool(number % 3) + password * bool(number % 7)
        digest = _sha(password + middle + digest if number % 2 else digest + middle + password)
    return digest


def _sha(data: bytes) -> bytes:
    return hashlib.sha512(data).digest()


def _encode(number: int, length: int) -> str:
    return "".join(_DIGITS[number >> 6 * place & 63] for place in range(length))
