"""Role-bound secrets: the plaintext starts with a line `role=NAME`, so that roles can share one key.

age authenticates the plaintext, so a ciphertext copied from another role cannot be given another name.
"""

from __future__ import annotations


def bind_secret(role: str, value: bytes) -> bytes:
    """Return the plaintext to encrypt for a sandbox with `role-bound-secrets`."""
    return f"role={role}\n".encode() + value


def encrypt_secret(public_key: str, role: str, value: bytes) -> str:
    """Bind a value to a role and encrypt it as armored age text. Raises ValueError for an invalid key."""
    import pyrage

    try:
        recipient = pyrage.x25519.Recipient.from_str(public_key.strip())
    except pyrage.RecipientError:
        raise ValueError("not an age public key; expected `age1...`") from None
    return bytes(pyrage.encrypt(bind_secret(role, value), [recipient], armored=True)).decode()
