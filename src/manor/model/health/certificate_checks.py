"""Problems of TLS certificates: failed orders and approaching expiry."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Final

from manor.model.health.snapshot import HealthSnapshot
from manor.model.responses import Kind, Problem

EXPIRY_WARNING_MS: Final = 30 * 86_400_000


def check_certificates(snapshot: HealthSnapshot) -> Iterator[Problem]:
    for certificate in snapshot.certificates:
        if certificate.role is None:  # added, but not in use
            continue
        if certificate.due_since is not None and certificate.error is not None:
            effect = (
                "has no certificate and is served over HTTP"
                if certificate.not_after is None
                else "cannot renew its certificate"
            )
            yield snapshot.problem(
                Kind.CERTIFICATE_FAILED,
                "warning",
                f"{certificate.domain} {effect}: {certificate.error}",
                role=certificate.role,
                subject=certificate.domain,
                since=certificate.due_since,
                remedy="Every A and AAAA record must lead to a live node, with port 80 open. manor retries by itself.",
                command=("manor", "certificate", "list"),
            )
        if certificate.not_before is None or certificate.not_after is None:
            continue
        share = 3 if certificate.source == "own" else 5  # an automatic one is renewed when a third is left
        warn_at = certificate.not_after - min(
            EXPIRY_WARNING_MS, (certificate.not_after - certificate.not_before) // share
        )
        if snapshot.now >= warn_at:
            has_expired, day = (
                snapshot.now >= certificate.not_after,
                datetime.fromtimestamp(certificate.not_after / 1000, UTC).date(),
            )
            yield snapshot.problem(
                Kind.CERTIFICATE_EXPIRING,
                "critical" if has_expired else "warning",
                f"the certificate of {certificate.domain} {'expired' if has_expired else 'expires'} on {day}",
                role=certificate.role,
                subject=certificate.domain,
                since=warn_at,
                remedy="Add a new certificate." if certificate.source == "own" else "Find out why it was not renewed.",
                command=("manor", "certificate", "list"),
            )
