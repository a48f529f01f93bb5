"""The locks whose command has died, as a node has seen by the end of its SSH session. The leader releases them.

A short lease would not do: a download that fills a slow link would delay its renewal.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

ABANDONED_LOCKS: Final = Path("/run/manor-abandoned-locks")  # `host/shell/hold_lock.sh` writes to it


def read_abandoned_locks(directory: Path = ABANDONED_LOCKS) -> list[str]:
    try:
        return sorted(os.listdir(directory))
    except OSError:
        return []
