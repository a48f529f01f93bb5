"""Read `.replaced/NAME.TIME`, where a load, a restore or a conversion keeps a volume's earlier content."""

from __future__ import annotations

import re
from pathlib import Path


def set_aside_at(path: Path, name: str) -> int | None:
    """Return when a directory stopped being a volume's content, in ms. None if its path is not that of such content."""
    found = re.fullmatch(rf"\.replaced/{re.escape(name)}\.([0-9]+)", f"{path.parent.name}/{path.name}")
    return None if found is None else int(found[1]) // 1_000_000


def replaced_contents(volume: Path) -> dict[Path, int]:
    """Return the earlier contents of a volume's directory, each with the time at which it was set aside."""
    times = {path: set_aside_at(path, volume.name) for path in volume.parent.glob(".replaced/*")}
    return {path: time for path, time in times.items() if time is not None}
