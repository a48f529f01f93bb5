"""This machine's architecture."""

from __future__ import annotations

import os
from typing import Final

ARCHITECTURES: Final = {"x86_64": "amd64", "aarch64": "arm64", "armv7l": "arm", "i686": "386"}


def host_architecture() -> str:
    """Return this machine's architecture as images name it."""
    return ARCHITECTURES.get(os.uname().machine, os.uname().machine)
