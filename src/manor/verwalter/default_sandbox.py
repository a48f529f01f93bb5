"""Describe this node's sandboxes, for `GET /v1/default-sandbox`."""

from __future__ import annotations

import contextlib
import re
from pathlib import Path
from typing import TYPE_CHECKING, Final

from manor.lithos import process_config as lithos
from manor.lithos.process_config import DefaultSandbox

if TYPE_CHECKING:
    from manor.verwalter.settings import Settings

_SET_ID: Final = re.compile(r"(?m)^allow-set-id: (true|false)\b.*")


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
            allowances[name] = sandbox.allowances
    text = places.default_sandbox.read_text() if places.default_sandbox.exists() else None
    return DefaultSandbox(
        roles_from_releases=settings.roles_from_releases,
        config=text and _SET_ID.sub("", text),
        set_id="true" in _SET_ID.findall(text or ""),
        public_key=places.default_public_key.read_text().strip() if places.default_public_key.exists() else None,
        own_sandboxes=own_sandboxes,
        allowances=allowances,
    )
