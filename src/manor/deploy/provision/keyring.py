"""A set of keys that can be rotated and merged. A key's state only advances, so a retired key never comes back."""

from __future__ import annotations

import enum
import hashlib
from collections.abc import Collection, Sequence
from typing import TypeAlias

import msgspec


class KeyState(enum.IntEnum):
    ACCEPTED = 0  # verifies and decrypts
    ACTIVE = 1  # of these, the one with the highest serial also signs and encrypts
    RETIRED = 2  # only its fingerprint is kept


class Key(msgspec.Struct, frozen=True):
    state: KeyState
    serial: int
    secret: str

    def __repr__(self) -> str:
        return f"Key({self.state.name}, {self.serial})"


Keyring: TypeAlias = dict[str, Key]  # by fingerprint


def fingerprint(secret: str) -> str:
    return hashlib.blake2b(secret.encode(), digest_size=16, person=b"manor-keyring").hexdigest()


def merge_keyrings(first: Keyring, second: Keyring) -> Keyring:
    merged = dict(first)
    for name, key in second.items():
        other = merged.get(name, key)
        state = max(key.state, other.state)
        merged[name] = Key(state, max(key.serial, other.serial), "" if state is KeyState.RETIRED else key.secret)
    return merged


def live_keys(keyring: Keyring) -> tuple[str, ...]:
    """Return the secrets in the order of a key file, whose first line signs or encrypts."""
    live = (key for key in keyring.values() if key.state is not KeyState.RETIRED)
    return tuple(key.secret for key in sorted(live, key=msgspec.structs.astuple, reverse=True))


def add_key(keyring: Keyring, secret: str) -> Keyring:
    """Accept a key, unless it is known already."""
    return {fingerprint(secret): Key(KeyState.ACCEPTED, 0, secret)} | keyring


def activate_key(keyring: Keyring, secret: str) -> Keyring:
    name = fingerprint(secret)
    serial = max((key.serial for other, key in keyring.items() if other != name), default=0) + 1
    return merge_keyrings(keyring, {name: Key(KeyState.ACTIVE, serial, secret)})


def retire_others(keyring: Keyring, kept: Collection[str]) -> Keyring:
    return {name: key if key.secret in kept else Key(KeyState.RETIRED, key.serial, "") for name, key in keyring.items()}


def is_retired(keyring: Keyring, secret: str) -> bool:
    key = keyring.get(fingerprint(secret))
    return key is not None and key.state is KeyState.RETIRED


def with_file(keyring: Keyring, secrets: Sequence[str]) -> Keyring:
    """Take in the keys of a file, and make its first one sign."""
    if secrets and live_keys(keyring)[:1] != (secrets[0],):
        keyring = activate_key(keyring, secrets[0])
    for secret in secrets:
        keyring = add_key(keyring, secret)
    return keyring
