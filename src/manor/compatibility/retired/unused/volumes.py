"""Released names of `manor.volumes` that manor no longer uses."""

from __future__ import annotations


def is_in_doubt(self: object, key: str, boot_id: str) -> bool:
    """Return False, because `lithos/boot_hold.py` holds back whole sandboxes."""
    return False
