"""When to order, renew and retry. Pure. The pauses keep a broken domain within Let's Encrypt's rate limits."""

from __future__ import annotations

import re
from typing import Final
from urllib.parse import urlsplit

from msgspec.structs import replace

from manor.verwalter.certificates.state import Certificate, Order, Outcome
from manor.verwalter.settings import Acme

MINUTE: Final = 60_000
HOUR: Final = 60 * MINUTE
AFTER_REFUSAL_MS: Final = (15 * MINUTE, HOUR, 4 * HOUR, 24 * HOUR)
AFTER_TEMPORARY_MS: Final = (5_000, 15_000, MINUTE, 5 * MINUTE, 15 * MINUTE)
CHECK_RENEWAL_MS: Final = 6 * HOUR
WAIT_MAX_MS: Final = 7 * 24 * HOUR  # a later retry time comes from a wrong clock
PROBE_PATIENCE_MS: Final = MINUTE
RENEWAL_PATIENCE_MS: Final = 30 * MINUTE

# Single labels, IPv4 addresses and special-use names (RFC 2606, 6761, 6762, 8375).
_NOT_PUBLIC: Final = re.compile(
    r"[^.]*|[0-9.]+|(.*\.)?(test|example|invalid|localhost|local|internal|arpa|example\.(com|net|org))"
)


def can_order(domain: str, settings: Acme) -> bool:
    if settings.directory is None:
        return False
    is_public_ca = (urlsplit(settings.directory).hostname or "").endswith(".letsencrypt.org")
    return not (is_public_ca and _NOT_PUBLIC.fullmatch(domain))


def uses_dns(domain: str, settings: Acme) -> bool:
    return settings.challenge == "dns" or domain.startswith("*.")


def is_waiting(order: Order, now: int) -> bool:
    return now < order.retry_at <= now + WAIT_MAX_MS


def should_open(order: Order, present: Certificate | None, now: int) -> bool:
    """Decide whether to open an order, given the result of our own probe.

    The probe can fail although the CA would get through, as behind NAT, so it only delays an order: a first one for a
    minute, a renewal for half an hour.
    """
    if order.obstacle is None:
        return order.retry_when_reachable or not is_waiting(order, now)
    is_urgent = present is None or now >= (present.not_before + 3 * present.not_after) // 4
    patience_ms = PROBE_PATIENCE_MS if is_urgent else RENEWAL_PATIENCE_MS
    return not is_waiting(order, now) and abs(now - (order.due_since or now)) >= patience_ms


def after_step(order: Order, outcome: Outcome, now: int) -> Order:
    if outcome.error is not None:
        is_refusal = outcome.failure in ("refused", "rate_limited")
        pauses, failures = (AFTER_REFUSAL_MS, order.refusals) if is_refusal else (AFTER_TEMPORARY_MS, order.failures)
        pause_ms = min(WAIT_MAX_MS, max(pauses[min(failures, len(pauses) - 1)], outcome.wait_ms))
        if outcome.failure in ("refused", "order_lost"):
            order = replace(order, url=None, key=None)
        return replace(
            order,
            error=outcome.error,
            failures=0 if is_refusal else order.failures + 1,
            refusals=order.refusals + is_refusal,
            retry_at=now + pause_ms,
            retry_when_reachable=outcome.failure == "refused" and order.obstacle is not None,
        )
    if outcome.order_url is not None:
        return replace(order, url=outcome.order_url, key=outcome.order_key, retry_at=0)
    if outcome.wait_ms > 0:
        return Order(directory=order.directory, retry_at=now + min(outcome.wait_ms, CHECK_RENEWAL_MS))
    return Order(directory=order.directory, due_since=now)
