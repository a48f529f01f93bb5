"""What a deployer needs to know about this node's default sandbox: its limits, and the public key for secrets."""

from __future__ import annotations

import contextlib
from pathlib import Path

import msgspec

from manor.lithos import process_config as lithos
from manor.verwalter.settings import Settings


class DefaultSandbox(msgspec.Struct, frozen=True, kw_only=True):
    """The sandbox of roles that have no sandbox file."""

    roles_from_releases: bool = False
    config: str | None = None  # the text of default-sandbox.yaml; null if the node has none
    public_key: str | None = None  # an age recipient
    own_sandboxes: list[str] = []  # those that have a file
    host_paths: dict[str, list[str]] = {}  # the keys of their `readonly-paths` and `writable-paths`, if they are valid


def describe_default_sandbox(settings: Settings) -> DefaultSandbox:
    """Raises ConfigError or OSError if lithos' configuration exists but cannot be read."""
    master = Path(settings.lithos.master)
    if not master.exists():
        return DefaultSandbox(roles_from_releases=settings.roles_from_releases)
    places = lithos.Places.of(lithos.read_master(master).value, master)
    own_sandboxes = lithos.sandbox_names(places.sandboxes) if places.sandboxes.exists() else []
    host_paths = {}
    for name in own_sandboxes:
        with contextlib.suppress(lithos.ConfigError):  # reported with the node's errors
            sandbox = lithos.read_sandbox(places.sandbox_file(name), warn=lambda _: None).value
            host_paths[name] = sorted({*sandbox.readonly_paths, *sandbox.writable_paths})
    return DefaultSandbox(
        roles_from_releases=settings.roles_from_releases,
        config=places.default_sandbox.read_text() if places.default_sandbox.exists() else None,
        public_key=places.default_public_key.read_text().strip() if places.default_public_key.exists() else None,
        own_sandboxes=own_sandboxes,
        host_paths=host_paths,
    )
