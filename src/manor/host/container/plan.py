"""The launch plan: a container described as plain data.

A plan holds only numbers, strings and tuples, so `marshal` can cache it. Its paths are inside the container. A mount
source is (base, beneath): `base` is a trusted host path whose symlinks are followed; symlinks in `beneath` are refused.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final, Literal, TypedDict

Source = tuple[str, str]

Mount = tuple[
    Literal["read-only", "writable", "device", "tmpfs", "directory", "file", "link"],
    Source | str | None,  # the source, the target of a `link`, or the text of a `file`
    str,  # mount point
    int,  # mode of `tmpfs`, `directory` and `file`
    int,  # bytes of a `tmpfs`
]


class Plan(TypedDict, total=False):
    """Everything about a container except open descriptors. Keys other than `mounts` and `argv` are optional."""

    # (host mount point, options, directories that the options name as {0}, {1} …); visible only to the container
    overlays: Sequence[tuple[str, str, Sequence[Source]]]
    mounts: Sequence[Mount]  # the first is the root; made in order. /proc and /dev are always there
    argv: Sequence[str]  # a program without a slash is searched in its own PATH
    environment: Sequence[str]  # `NAME=value`; nothing else is inherited
    pid_variables: Sequence[str]  # names whose value is the program's pid as it sees it
    directory: str  # working directory; default `/`
    umask: int  # default 0o022
    closed: Sequence[int]  # standard streams that start out closed
    limits: Sequence[tuple[int, int, int]]  # number as in the module resource, soft, hard
    filters: Sequence[str]  # paths of compiled seccomp filters
    user: Sequence[int]  # uid, gid, supplementary groups
    ids: tuple[str, str] | None  # uid and gid maps of a nested user namespace
    capabilities: int  # bit mask; default none
    # Lets set-id programs and file capabilities gain the capabilities of this mask. It needs `system`, the launch
    # options `users` and `adopts`, and mounts as `direct_mounts.py` describes. The namespaces are "uts" and "cgroup".
    set_id: int
    exec_root: int  # with `pid_1`: exec requests may choose their user, and root gets the capabilities of this mask
    namespaces: Sequence[Literal["network", "uts", "cgroup"]]  # beside those for mounts, processes and IPC
    hostname: str  # with a "uts" namespace
    system: bool  # a production container: private mounts, and its own masked proc, sysfs and devpts
    group: Literal["own", "caller", "terminal"]  # process group: its own; the caller's; its own, with the terminal
    pid_1: bool  # the program is PID 1 of a PID namespace nested in that of manor-init
    sysctls: Sequence[tuple[str, str]]  # path below /proc/sys, value; they must belong to its own namespaces
    wait_all: bool  # exit only when no process is left
    restart_s: float | None  # manor-init restarts the program, at least this long after its last start


# In the order of linux/capability.h, which is their number.
CAPABILITIES: Final = """
    CHOWN DAC_OVERRIDE DAC_READ_SEARCH FOWNER FSETID KILL SETGID SETUID SETPCAP LINUX_IMMUTABLE NET_BIND_SERVICE
    NET_BROADCAST NET_ADMIN NET_RAW IPC_LOCK IPC_OWNER SYS_MODULE SYS_RAWIO SYS_CHROOT SYS_PTRACE SYS_PACCT SYS_ADMIN
    SYS_BOOT SYS_NICE SYS_RESOURCE SYS_TIME SYS_TTY_CONFIG MKNOD LEASE AUDIT_WRITE AUDIT_CONTROL SETFCAP MAC_OVERRIDE
    MAC_ADMIN SYSLOG WAKE_ALARM BLOCK_SUSPEND AUDIT_READ PERFMON BPF CHECKPOINT_RESTORE
""".split()  # noqa: SIM905 (forty words read better as words)


def capability_mask(names: Iterable[str]) -> int:
    """Convert names, with or without `CAP_`, to a bit mask. Raises ValueError for an unknown name."""
    return sum({1 << CAPABILITIES.index(name.removeprefix("CAP_")) for name in names})


# Capabilities of root in a development container: enough for apt, su and setcap, but not to change mounts.
USUAL_CAPABILITIES: Final = capability_mask(
    (
        "CHOWN", "DAC_OVERRIDE", "FOWNER", "FSETID", "KILL", "NET_BIND_SERVICE", "SETFCAP", "SETGID", "SETPCAP",
        "SETUID", "SYS_CHROOT",
    )
)  # fmt: skip
