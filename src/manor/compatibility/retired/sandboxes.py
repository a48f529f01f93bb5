"""The released ways from a sandbox's config to its allowances."""

from __future__ import annotations

from collections.abc import Mapping
from types import SimpleNamespace
from typing import Any

from manor.lithos.formats.sandbox import SandboxConfig
from manor.model.allowances import Allowances


def as_allowances(sandbox: SandboxConfig | Allowances) -> Allowances:
    return sandbox if isinstance(sandbox, Allowances) else sandbox.allowances


allowances_of = staticmethod(as_allowances)


def as_configs(sandboxes: Mapping[str, Any]) -> Mapping[str, Any]:
    """Convert for a function that reads only each config's `allowances`."""
    if not any(isinstance(sandbox, Allowances) for sandbox in sandboxes.values()):
        return sandboxes
    return {node: SimpleNamespace(allowances=as_allowances(sandbox)) for node, sandbox in sandboxes.items()}
