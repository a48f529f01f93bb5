"""Whether an installed update needs a reboot."""

from __future__ import annotations

import time
from pathlib import Path

from manor.kernel.process import boottime


def is_reboot_pending(root: Path = Path("/")) -> bool:
    """Debian writes the flag only with unattended-upgrades, so a kernel installed since the boot counts too."""
    booted = time.time() - boottime()
    try:
        if (root / "run/reboot-required").exists():
            return True
        return any(kernel.stat().st_ctime > booted for kernel in root.glob("boot/vmlinuz-*"))
    except OSError:
        return False
