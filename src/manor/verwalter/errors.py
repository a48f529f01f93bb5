"""The daemon's current errors by domain, as shown in `/v1/status` and counted in heartbeats and metrics."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from typing import Final

log = logging.getLogger(__name__)

DOMAINS: Final = (
    "scheduler", "scheduler_load", "scheduler_impure", "schedule_shape", "runtime", "nodes", "cantal", "metrics",
    "renderer", "disk", "config", "tokens", "delivery", "packets", "backup",
)  # fmt: skip
_RECURS_WITHIN_S: Final = 60.0


class Errors:
    """One message per domain and source."""

    def __init__(self) -> None:
        self._texts: dict[str, dict[str, str]] = {}
        self._ends_at: dict[tuple[str, str], float] = {}

    def set(self, domain: str, text: str | None, source: str = "") -> None:
        """Set an error, or clear it with None. Only changes are logged."""
        assert domain in DOMAINS, domain
        known = self._texts.get(domain, {})
        if text is None:
            known.pop(source, None)
            if not known:
                self._texts.pop(domain, None)
        elif known.get(source) != text:
            self._texts.setdefault(domain, known)[source] = text
            log.error("error domain=%s text=%s", domain, text)

    def set_transient(self, domain: str, text: str, source: str, now: float) -> None:
        """Set an error whose end no event tells. It lasts for as long as it recurs."""
        self.set(domain, text, source)
        self._ends_at[domain, source] = now + _RECURS_WITHIN_S

    def expire(self, now: float) -> None:
        for domain, source in [key for key, ends_at in self._ends_at.items() if now >= ends_at]:
            del self._ends_at[domain, source]
            self.set(domain, None, source)

    def __len__(self) -> int:
        return len(self._texts)

    def __iter__(self) -> Iterator[str]:
        return iter(sorted(self._texts))

    def __getitem__(self, domain: str) -> str:
        return "; ".join(self._texts[domain].values())

    def sources(self, domain: str) -> list[str]:
        return sorted(self._texts.get(domain, ()))

    def document(self) -> dict[str, str]:
        return {domain: self[domain] for domain in self}
