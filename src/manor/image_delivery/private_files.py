"""Find the private files of an image that is delivered without owners and modes, where every user can read them."""

from __future__ import annotations

import os
import shlex
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from manor.config.errors import name_first
from manor.config.findings import Finding, Severity
from manor.image_delivery.attributes import uses_attributes

NAMED_MAX: Final = 3
# Every installation of a distribution keeps these to root.
_DISTRIBUTIONS_OWN: Final = frozenset({
    "/etc/shadow", "/etc/shadow-", "/etc/gshadow", "/etc/gshadow-", "/etc/passwd-", "/etc/group-", "/etc/crontabs/root",
    "/var/cache", "/var/log", "/var/lib/apt", "/var/lib/dpkg",
})  # fmt: skip
# This directory is private in every image, so only the modes of the files in it say something.
_HOME_OF_ROOT: Final = "/root"


def check_private_files(root: Path, image_name: str) -> Iterator[Finding]:
    """Yield a hazard if delivery would open files of the image to users who may not read them."""
    if uses_attributes(root) or not (paths := sorted(_private_paths(root, "/"))):
        return
    named = shlex.join(paths[:NAMED_MAX])
    listed = name_first([shlex.quote(path) for path in paths], NAMED_MAX, separator=" ")
    cause = f"only its owner may read {listed}, but a native container can read every file of its image"
    remedy = f"take secrets out of the image, and end its build with `chmod -R o+rX {named}` for what is none"
    yield Finding(Severity.HAZARD, cause, image_name, remedy)


def _private_paths(root: Path, directory: str) -> Iterator[str]:
    with os.scandir(f"{root}{directory}") as entries:
        for entry in entries:
            path = directory + entry.name
            if path in _DISTRIBUTIONS_OWN:
                continue
            status = entry.stat(follow_symlinks=False)
            if stat.S_ISREG(status.st_mode) and status.st_size and not status.st_mode & stat.S_IROTH:
                yield path
            elif not stat.S_ISDIR(status.st_mode):
                continue
            elif not os.access(entry, os.R_OK | os.X_OK):
                # It belongs to a subordinate id, so only the image's user namespace could look into it.
                yield path
            elif status.st_mode & stat.S_IXOTH or path == _HOME_OF_ROOT:
                yield from _private_paths(root, f"{path}/")
            elif any(names for _, _, names in os.walk(entry)):
                yield path
