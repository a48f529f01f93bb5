"""The exact domains that an administrator lets a project serve below another project's wildcard. No I/O.

They are in the scheduler's state rather than in sandbox files, because the leader grants the routes.
"""

from __future__ import annotations

import re

import msgspec

from manor.model.ingress.route_options import DOMAIN_PATTERN
from manor.model.schedule import found_at


class DomainAllowance(msgspec.Struct, frozen=True, kw_only=True):
    role: str | None  # None once it is revoked, so that merging an older schedule does not bring it back
    ts: int


def is_exact_domain(text: str) -> bool:
    return re.fullmatch(DOMAIN_PATTERN, text) is not None and "*" not in text


def read_allowed_domains(schedule: object) -> dict[str, str]:
    """Return the role of each allowed domain."""
    stored = found_at(schedule, "state", "_cluster", "allowed_domains")
    try:
        allowances = msgspec.convert(stored or {}, dict[str, DomainAllowance])
    except msgspec.ValidationError:  # a custom scheduler's own state
        return {}
    return {domain: allowance.role for domain, allowance in allowances.items() if allowance.role is not None}
