"""The name of this machine in its cluster.

Volumes, backups and placement refer to a node by name, so it keeps the host name with which it joined. The name
belongs to the machine id: a copy of the disk that has got an id of its own is another machine.
"""

from __future__ import annotations

import os
import re
import socket
from pathlib import Path
from typing import Final

SETUP_OPTIONS: Final = "/etc/manor/setup.json"
# This has the machine id that setup saw. A node set up by 1.0.0 or earlier may lack it.
NAME_OWNER: Final = "/etc/manor/node.id"


def node_name(root: Path = Path("/")) -> str:
    """The name that setup gave verwalter, or the host name outside a cluster. `host/shell/node_name.sh` must agree."""

    def read(path: str) -> str:
        try:
            return (root / path.lstrip("/")).read_text(errors="replace")
        except OSError:
            return ""

    is_member = os.path.exists(root / "etc/manor/cluster.key") and read(NAME_OWNER) in ("", read("/etc/machine-id"))
    found = re.search(r'--hostname ([^ "]+)', read(SETUP_OPTIONS)) if is_member else None
    return found[1] if found else socket.gethostname()
