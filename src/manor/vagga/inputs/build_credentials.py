"""The secrets and SSH keys that a Compose file grants to its builds.

A `!Dockerfile` step only names them. They reach vagga in one environment variable, so that no generated file or cache
key holds a value, and an untrusted vagga.yaml cannot name a file of the user's.
"""

from __future__ import annotations

import os
from typing import Final

import msgspec

from manor.config.errors import ManorError

VARIABLE: Final = "MANOR_BUILD_CREDENTIALS"
SECRETS_BYTES_MAX: Final = 64 << 10  # Linux limits one variable to 128 KiB


class MissingCredential(ManorError):
    """A step names a secret or key that it was not given."""

    exit_status = 121


class BuildCredentials(msgspec.Struct, frozen=True, kw_only=True):
    """By name: the values of secrets, and the paths of SSH keys or agent sockets."""

    secrets: dict[str, bytes] = {}
    ssh: dict[str, str] = {}

    @classmethod
    def from_environment(cls) -> BuildCredentials:
        try:
            return msgspec.json.decode(os.environ.get(VARIABLE) or "{}", type=cls)
        except msgspec.MsgspecError:
            raise MissingCredential(f"{VARIABLE} is malformed; unset it") from None

    def encode(self) -> str:
        return msgspec.json.encode(self).decode()

    def export(self) -> None:
        """Grant these to the builds that this process starts."""
        if self.secrets or self.ssh:
            os.environ[VARIABLE] = self.encode()

    def secret(self, name: str) -> bytes:
        if name not in self.secrets:
            remedy = "check its `file` or `environment` in the Compose file, and build on this computer"
            raise MissingCredential(f"the build secret `{name}` has no value here; {remedy}")
        return self.secrets[name]

    def ssh_path(self, name: str) -> str:
        if not os.path.exists(self.ssh.get(name, "")):
            remedy = "start ssh-agent or correct the key's path, and build on this computer"
            raise MissingCredential(f"`{name}` of `build.ssh` is not available here; {remedy}")
        return self.ssh[name]
