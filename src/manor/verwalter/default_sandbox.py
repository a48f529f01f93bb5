"""What a deployer needs to know about this node's default sandbox: its limits, and the public key for secrets."""

from __future__ import annotations

import contextlib
import re
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from manor.config.dialect import LITHOS
from manor.config.loader import load
from manor.lithos import process_config as lithos
from manor.model.allowances import Allowances

if TYPE_CHECKING:
    from manor.verwalter.settings import Settings

_SET_ID: Final = re.compile(r"(?m)^allow-set-id: (true|false)\b.*")


class DefaultSandbox(msgspec.Struct, frozen=True, kw_only=True):
    """The sandbox of roles that have no sandbox file."""

    roles_from_releases: bool = False
    config: str | None = None  # the text of default-sandbox.yaml; null if the node has none
    public_key: str | None = None  # an age recipient
    own_sandboxes: list[str] = []  # those that have a file
    allowances: dict[str, Allowances] = {}  # of those whose file is valid
    set_id: bool = False  # `config` leaves out `allow-set-id`, which an older client would reject

    def parse_config(self) -> lithos.SandboxConfig | None:
        """Return the parsed sandbox, or None if there is none. Raises ConfigError."""
        if self.config is None:
            return None
        sandbox = load(self.config.encode(), "default-sandbox.yaml", lithos.SandboxConfig, LITHOS).value
        return msgspec.structs.replace(sandbox, allow_set_id=True) if self.set_id else sandbox

    def allowances_of(self, role: str) -> Allowances | None:
        """Return what a role's sandbox allows; None if it has none, or the node does not say. Raises ConfigError."""
        if role in self.own_sandboxes or (sandbox := self.parse_config()) is None:
            return self.allowances.get(role)
        return Allowances.of(sandbox)


def describe_default_sandbox(settings: Settings) -> DefaultSandbox:
    """Read this node's sandboxes and describe them for a deployer.

    Raises ConfigError or OSError if lithos' configuration exists but cannot be read.
    """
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
    text = places.default_sandbox.read_text() if places.default_sandbox.exists() else None
    return DefaultSandbox(
        roles_from_releases=settings.roles_from_releases,
        config=text and _SET_ID.sub("", text),
        set_id="true" in _SET_ID.findall(text or ""),
        public_key=places.default_public_key.read_text().strip() if places.default_public_key.exists() else None,
        own_sandboxes=own_sandboxes,
        allowances=allowances,
    )
