"""RUNTIME_DIR/boot-override: an operator's order to start instances without a schedule of this boot."""

from __future__ import annotations

from pathlib import Path

import msgspec


class BootOverride(msgspec.Struct, frozen=True, kw_only=True):
    left_out: list[str] = []  # instances that go on waiting for the schedule


def read_boot_override(path: Path) -> BootOverride | None:
    """Return the override, or None if there is none. A file that was made by hand leaves nothing out."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=BootOverride)
    except msgspec.MsgspecError:
        return BootOverride()
    except OSError:
        return None
