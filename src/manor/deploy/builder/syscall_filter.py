"""A build's seccomp filter: that of containers, plus the calls that nested rootless containers need."""

from __future__ import annotations

from typing import Final

import msgspec

from manor.host.container import seccomp
from manor.host.container.seccomp_allowlist import DEFAULT_PROFILE

NESTING: Final = (
    "clone", "unshare", "setns", "sethostname", "mount", "umount", "umount2", "pivot_root",
    "fsconfig", "fsmount", "fsopen", "fspick", "mount_setattr", "move_mount", "open_tree",
)  # fmt: skip


def compiled_filter() -> bytes:
    default = msgspec.convert(DEFAULT_PROFILE, seccomp.Profile)
    others = [
        msgspec.to_builtins(rule) | {"names": [name for name in rule.names or () if name not in NESTING]}
        for rule in default.syscalls
    ]
    rules = [*others, {"names": NESTING, "action": "SCMP_ACT_ALLOW"}]
    return seccomp.compiled(msgspec.convert(DEFAULT_PROFILE | {"syscalls": rules}, seccomp.Profile))
