"""Evaluate a scheduler's PromQL queries for the whole cluster, through the local cantal."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from manor.cantal.query_client import CantalError, Client

QUERIES_MAX: Final = 200
SAMPLES_MAX: Final = 10_000  # of one query
PARALLEL: Final = 16
STALE_AFTER_S: Final = 30.0

Samples = list[dict[str, Any]]  # {"labels": {...}, "value": x}


@dataclass(slots=True)
class Metrics:
    """The latest result of each query, by name."""

    cantal: Client
    _values: dict[str, tuple[float, str, Samples]] = field(default_factory=dict)  # time, query, result
    _errors: dict[str, str] = field(default_factory=dict)

    async def ask(self, queries: Mapping[str, Any], now: float) -> None:
        """Run the queries concurrently, and record results and errors."""
        selected = dict(list(queries.items())[:QUERIES_MAX])
        slots = asyncio.Semaphore(PARALLEL)

        async def refresh(name: str, text: str) -> None:
            async with slots:
                try:
                    samples, missing = await self._query(text)
                except CantalError as error:
                    self._errors[name] = str(error)
                    return
                self._values[name] = (now, text, samples)
                self._errors.pop(name, None)
                if missing:
                    self._errors[name] = missing

        for name in self._values.keys() - selected.keys():
            del self._values[name]
        for name in self._errors.keys() - selected.keys():
            del self._errors[name]
        await asyncio.gather(*(refresh(name, text) for name, text in selected.items()))

    def clear(self) -> None:
        self._values.clear()
        self._errors.clear()

    def values(self, now: float, queries: Mapping[str, str] | None = None) -> dict[str, Samples]:
        """Return the results that are not stale.

        With `queries`, only results of exactly those: a name may be reused.
        """
        return {
            name: samples
            for name, (at, text, samples) in self._values.items()
            if now - at <= STALE_AFTER_S and (queries is None or queries.get(name) == text)
        }

    def errors(self) -> dict[str, str]:
        return dict(sorted(self._errors.items()))

    async def _query(self, text: str) -> tuple[Samples, str | None]:
        """Return the finite samples, and an error naming nodes that did not respond. Raises CantalError."""
        result = await self.cantal.query(text)
        missing = [node.name for node in result.missing if node.state != "dead"]
        samples = [{"labels": labels, "value": value} for labels, value in result[:SAMPLES_MAX] if math.isfinite(value)]
        return samples, f"no answer from {', '.join(missing)}" if missing else None
