"""A note on this computer that a rollback has begun, and that no command has seen it succeed.

Each `manor rollback` goes one release further back. The cluster finishes one whose command has failed or was
interrupted, so only the client can tell the repetition of that command from the next step.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from urllib.parse import quote

from manor.deploy.provision.clusters import Cluster
from manor.model.responses import RoleInfo


class UnconfirmedRollback:
    """A home directory that cannot be written does not prevent a rollback."""

    def __init__(self, cluster: Cluster, project: str) -> None:
        home = Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local/state")
        self._path = home / "manor/rollbacks" / quote(f"{project} {cluster.file.id or cluster.name}", safe="")

    def has_led_to(self, role: RoleInfo) -> bool:
        """Return whether the project runs the noted version, and nothing was deployed since."""
        with contextlib.suppress(OSError):
            return role.update is None and self._path.read_bytes() == _note(role, role.version)
        return False

    def record(self, role: RoleInfo, target: str | None) -> None:
        with contextlib.suppress(OSError):
            self._path.parent.mkdir(parents=True, exist_ok=True)
            self._path.write_bytes(_note(role, target))

    def clear(self) -> None:
        with contextlib.suppress(OSError):
            self._path.unlink()


def _note(role: RoleInfo, target: str | None) -> bytes:
    return f"{target} {role.newest_version}\n".encode()
