"""What the launcher needs from the host. `manor doctor` and `vagga _doctor` both check it."""

from __future__ import annotations

import subprocess
from typing import Final

KERNEL_LEAST: Final = (5, 12)  # mount_setattr(2), which manor-init calls
# The newest options that the launcher uses. Distributions backported them, so the version number does not tell.
BUBBLEWRAP_OPTIONS: Final = ("--bind-fd", "--ro-bind-fd", "--size", "--perms")


def bubblewrap_problem(path: str) -> str | None:
    """Return cause and remedy if this bubblewrap is missing or too old."""
    try:
        usage = subprocess.run([path, "--help"], capture_output=True, text=True, check=False).stdout.split()
    except OSError as error:
        return f"{path}: {error.strerror}; `apt install bubblewrap`"
    if missing := [option for option in BUBBLEWRAP_OPTIONS if option not in usage]:
        advice = "install bubblewrap 0.10 or newer, or the distribution's update of 0.8 or 0.9"
        return f"{path} lacks {', '.join(missing)}; {advice}"
    return None
