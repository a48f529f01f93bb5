"""The names of sandboxes, processes and volumes. They are used as file names."""

from __future__ import annotations

import re
from typing import Final

PLAIN_NAME: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,63}")


def is_plain_name(name: str) -> bool:
    return PLAIN_NAME.fullmatch(name) is not None
