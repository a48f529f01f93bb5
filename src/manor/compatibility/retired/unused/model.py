"""Released names of `manor.model` that manor no longer uses."""

from __future__ import annotations

from msgspec import UnsetType

from manor.model.reports import Instance


def cannot_start(state: str, failed_starts: int | UnsetType | None) -> bool:
    return Instance(state=state, since=0, failed_starts=failed_starts or 0).cannot_start
