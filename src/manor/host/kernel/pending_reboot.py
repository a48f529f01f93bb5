"""Whether an installed update needs a reboot."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Final

from manor.host.kernel.process import boottime

_FLAGS: Final = ("run/reboot-required", "run/manor-reboot-required")  # the second: a daemon runs a replaced library


def is_reboot_pending(root: Path = Path("/")) -> bool:
    """Debian writes the flag only with unattended-upgrades, so a kernel installed since the boot counts too."""
    booted = time.time() - boottime()
    try:
        if any((root / flag).exists() for flag in _FLAGS):
            return True
        return any(kernel.stat().st_ctime > booted for kernel in root.glob("boot/vmlinuz-*"))
    except OSError:
        return False
