"""Released names of `manor.trust` that manor no longer uses."""

from __future__ import annotations

import os
from pathlib import Path


def create_private_file(path: Path, content: bytes) -> None:
    """Create a file with mode 0600. Raises FileExistsError rather than overwrite one."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    with open(descriptor, "wb") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())
