"""The exact domains that an administrator lets a project serve below another project's wildcard. No I/O.

They are in the scheduler's state rather than in sandbox files, because the leader grants the routes.
"""

from __future__ import annotations

import re

import msgspec

from manor.model.ingress.route_options import DOMAIN_PATTERN


class DomainAllowance(msgspec.Struct, frozen=True, kw_only=True):
    role: str | None  # None once it is revoked, so that merging an older schedule does not bring it back
    ts: int


def is_exact_domain(text: str) -> bool:
    return re.fullmatch(DOMAIN_PATTERN, text) is not None and "*" not in text
