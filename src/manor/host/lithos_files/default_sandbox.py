"""What a deployer needs to know about a node's default sandbox: its limits, and the public key for secrets."""

from __future__ import annotations

import msgspec

from manor.config.dialect import LITHOS
from manor.config.loader import load
from manor.host.lithos_files.sandbox import SandboxConfig
from manor.model.allowances import Allowances


class DefaultSandbox(msgspec.Struct, frozen=True, kw_only=True):
    """The sandbox of roles that have no sandbox file."""

    roles_from_releases: bool = False
    config: str | None = None  # the text of default-sandbox.yaml; null if the node has none
    public_key: str | None = None  # an age recipient
    own_sandboxes: list[str] = []  # those that have a file
    allowances: dict[str, Allowances] = {}  # of those whose file is valid
    # `config` leaves out `allow-set-id`.
    set_id: bool = False

    def parse_config(self) -> SandboxConfig | None:
        """Return the parsed sandbox, or None if there is none. Raises ConfigError."""
        if self.config is None:
            return None
        sandbox = load(self.config.encode(), "default-sandbox.yaml", SandboxConfig, LITHOS).value
        return msgspec.structs.replace(sandbox, allow_set_id=True) if self.set_id else sandbox

    def allowances_of(self, role: str) -> Allowances | None:
        """Return what a role's sandbox allows; None if it has none, or the node does not say. Raises ConfigError."""
        if role in self.own_sandboxes or (sandbox := self.parse_config()) is None:
            return self.allowances.get(role)
        return sandbox.allowances
