"""The volume of a path that a Compose project mounts: its name, and what the cluster has recorded about it."""

from __future__ import annotations

import hashlib
import re


def volume_for(key: str, *, shipped: bool = False) -> str:
    """Return the name of a path's volume. The digest keeps `./a/b`, `./a-b` and a declared volume `a-b` apart.

    The name with `shipped` is that of a single file. Up to 1.0.0, directories of files could get it too.
    """
    words = "-".join(re.findall("[A-Za-z0-9]+", key))[:50] or ("project" if shipped else "data")
    digest = hashlib.sha256((f"{key}\0shipped" if shipped else key).encode(errors="surrogateescape"))
    return f"{words}-{digest.hexdigest()[:6]}"


def volume_names(key: str) -> tuple[str, str]:
    """Return both names that a directory's volume may have. A new one gets the first."""
    is_project = key == "."
    return volume_for(key, shipped=is_project), volume_for(key, shipped=not is_project)
