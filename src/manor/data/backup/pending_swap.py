"""Tell whether a volume is about to get other content."""

from __future__ import annotations

from typing import Final

from manor.config.errors import ManorError
from manor.data.backup.model import has_passed
from manor.data.backup.node import Node, now_ms

SWAP_WITHIN_S: Final = 3600.0  # then staged content counts as abandoned


def is_being_replaced(node: Node, key: str) -> bool:
    """Return whether a restore may be under way. A backup would delay its swap."""
    try:
        with node.locked(key, wait=False), node.volume(key).locked(wait=False):
            staging = node.volume(key).hidden(".incoming")
            staged_at = int((staging / "complete").stat().st_mtime * 1000)
            return (staging / "data").exists() and not has_passed(int(SWAP_WITHIN_S * 1000), staged_at, now_ms())
    except BlockingIOError:
        return True
    except (ManorError, OSError):  # nothing is staged, or the backup will report the error
        return False
