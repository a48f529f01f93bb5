"""Problems of TLS certificates: failed orders and approaching expiry."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Final

from manor.verwalter.health.snapshot import Snapshot
from manor.verwalter.models import Kind, Problem

EXPIRY_WARNING_MS: Final = 30 * 86_400_000


def check_certificates(snapshot: Snapshot) -> Iterator[Problem]:
    for one in snapshot.certificates:
        if one.role is None:  # added, but not in use
            continue
        if one.due_since is not None and one.error is not None:
            what = (
                "has no certificate and is served over HTTP"
                if one.not_after is None
                else "cannot renew its certificate"
            )
            yield snapshot.problem(
                Kind.CERTIFICATE_FAILED,
                "warning",
                f"{one.domain} {what}: {one.error}",
                role=one.role,
                subject=one.domain,
                since=one.due_since,
                remedy="Every A and AAAA record must lead to a live node, with port 80 open. manor retries by itself.",
                command=("manor", "certificate", "list"),
            )
        if one.not_before is None or one.not_after is None:
            continue
        share = 3 if one.source == "own" else 5  # an automatic one is renewed when a third is left
        warn_at = one.not_after - min(EXPIRY_WARNING_MS, (one.not_after - one.not_before) // share)
        if snapshot.now >= warn_at:
            has_expired, day = snapshot.now >= one.not_after, datetime.fromtimestamp(one.not_after / 1000, UTC).date()
            yield snapshot.problem(
                Kind.CERTIFICATE_EXPIRING,
                "critical" if has_expired else "warning",
                f"the certificate of {one.domain} {'expired' if has_expired else 'expires'} on {day}",
                role=one.role,
                subject=one.domain,
                since=warn_at,
                remedy="Add a new certificate." if one.source == "own" else "Find out why it was not renewed.",
                command=("manor", "certificate", "list"),
            )
