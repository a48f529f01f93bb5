"""The scheduler's reason for holding back a service with a volume, as the API and the health checks read it."""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

VolumeCause = Literal["unpinned", "locked", "node_dead", "gone", "split"]


class VolumeWait(Struct, frozen=True, kw_only=True):
    """Why a daemon waits for a named volume."""

    cause: VolumeCause
    volume: str  # SANDBOX/NAME
    node: str | None = None  # to which it is pinned
    stale: list[str] = []  # other nodes that have a copy, the newest first
