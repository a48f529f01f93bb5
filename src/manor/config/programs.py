"""Check for the external programs that a command needs, and say how to install those that are missing."""

from __future__ import annotations

import shutil
from typing import Final

from manor.config.errors import ManorError

PACKAGES: Final = {
    "age": "age",
    "bwrap": "bubblewrap",
    "mmdebstrap": "mmdebstrap",
    "rsync": "rsync",
    "ssh": "openssh-client",
}


class ProgramMissing(ManorError):
    """An external program is not installed."""


def require_programs(*names: str) -> None:
    if missing := [name for name in names if shutil.which(name) is None]:
        packages = " ".join(PACKAGES[name] for name in missing if name in PACKAGES)
        remedy = f"run `sudo apt install {packages}`" if packages else "install it or correct PATH"
        raise ProgramMissing(f"{', '.join(missing)}: not found; {remedy}")
