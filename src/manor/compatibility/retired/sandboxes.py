"""The released ways from a sandbox's config to its allowances."""

from __future__ import annotations

from manor.lithos.formats.sandbox import SandboxConfig
from manor.model.allowances import Allowances


def as_allowances(sandbox: SandboxConfig | Allowances) -> Allowances:
    return sandbox if isinstance(sandbox, Allowances) else sandbox.allowances


allowances_of = staticmethod(as_allowances)
