"""What a deployer needs to know about this node's default sandbox: its limits, and the public key for secrets."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from manor.config.dialect import LITHOS
from manor.config.loader import load
from manor.lithos import process_config as lithos
from manor.verwalter.allowances import Allowances

if TYPE_CHECKING:
    from manor.verwalter.settings import Settings


class DefaultSandbox(msgspec.Struct, frozen=True, kw_only=True):
    """The sandbox of roles that have no sandbox file."""

    roles_from_releases: bool = False
    config: str | None = None  # the text of default-sandbox.yaml; null if the node has none
    public_key: str | None = None  # an age recipient
    own_sandboxes: list[str] = []  # those that have a file
    allowances: dict[str, Allowances] = {}  # of those whose file is valid

    def parse_config(self) -> lithos.SandboxConfig | None:
        """Raises ConfigError."""
        if self.config is None:
            return None
        return load(self.config.encode(), "default-sandbox.yaml", lithos.SandboxConfig, LITHOS).value

    def allowances_of(self, role: str) -> Allowances | None:
        """What a role's sandbox allows; None if it has none, or the node does not say. Raises ConfigError."""
        if role in self.own_sandboxes or (sandbox := self.parse_config()) is None:
            return self.allowances.get(role)
        return Allowances.of(sandbox)


def describe_default_sandbox(settings: Settings) -> DefaultSandbox:
    """Raises ConfigError or OSError if lithos' configuration exists but cannot be read."""
    master = Path(settings.lithos.master)
    if not master.exists():
        return DefaultSandbox(roles_from_releases=settings.roles_from_releases)
    places = lithos.Places.of(lithos.read_master(master).value, master)
    own_sandboxes = lithos.sandbox_names(places.sandboxes) if places.sandboxes.exists() else []
    allowances = {}
    for name in own_sandboxes:
        with contextlib.suppress(lithos.ConfigError):  # reported with the node's errors
            sandbox = lithos.read_sandbox(places.sandbox_file(name), warn=lambda _: None).value
            allowances[name] = Allowances.of(sandbox)
    return DefaultSandbox(
        roles_from_releases=settings.roles_from_releases,
        config=places.default_sandbox.read_text() if places.default_sandbox.exists() else None,
        public_key=places.default_public_key.read_text().strip() if places.default_public_key.exists() else None,
        own_sandboxes=own_sandboxes,
        allowances=allowances,
    )
