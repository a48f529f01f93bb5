"""Named volumes on one node. `model/volumes/` has the cluster's rules for them.

Start with `disk/`, a volume's directory, and `presence.py`, the check before a volume is used.
"""

from pathlib import Path
from typing import Final

# The workers of moves and restores have their orders and sockets here.
WORKERS_DIRECTORY: Final = Path("/run/manor-transfer")
