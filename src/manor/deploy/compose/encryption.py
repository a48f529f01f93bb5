"""Encrypt a project's environment variables and secrets, reusing the ciphertext of unchanged values.

age encryption is randomised, and ciphertexts are part of an image. Encrypting again at each deployment would restart
every service. So a release lists its ciphertexts by a keyed fingerprint of the plaintext, and the next deployment, from
any machine, finds them there. Only deployers get the fingerprint key, so readers of a release cannot test guesses.
"""

from __future__ import annotations

import hmac

import msgspec

from manor.deploy.compose.service import NOT_ENCRYPTED_YET
from manor.host.lithos_files.bound_secrets import encrypt_secret


class Encryptor(msgspec.Struct, kw_only=True):
    """Encrypts a role's secrets.

    Without a public key it returns a placeholder. `known` and `used` map fingerprints to ciphertexts.
    """

    role: str
    public_key: str | None = None
    fingerprint_key: str = ""
    known: dict[str, str] = {}
    used: dict[str, str] = {}

    def fingerprint(self, name: str, value: bytes) -> str:
        message = f"{self.public_key}\0{name}\0".encode() + value
        return hmac.new(self.fingerprint_key.encode(), message, "sha256").hexdigest()[:32]

    def encrypt(self, name: str, value: bytes) -> str:
        if self.public_key is None:
            return NOT_ENCRYPTED_YET
        fingerprint = self.fingerprint(name, value)
        if fingerprint not in self.used:
            self.used[fingerprint] = self.known.get(fingerprint) or encrypt_secret(self.public_key, self.role, value)
        return self.used[fingerprint]
