"""A container as plain data: what a planner makes, the launcher carries out, and tests compare.

A plan is a dict of numbers, texts and tuples, so it can be kept in a file by `marshal` and read back in no time. Its
paths are those of the container; sources are (base, beneath): `base` is a path of the host that is trusted, links in it
are followed; `beneath` is looked up below it part by part, and a link in it is refused.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final, Literal, TypedDict

Source = tuple[str, str]

Mount = tuple[
    Literal["read-only", "writable", "device", "tmpfs", "directory", "file", "link"],
    Source | str | None,  # where it comes from; the target of a `link`, the text of a `file`
    str,  # its place
    int,  # mode of `tmpfs`, `directory` and `file`
    int,  # bytes of a `tmpfs`
]


class Plan(TypedDict, total=False):
    """Everything about a container but the descriptors of its launcher. Left out: as the comment says."""

    # (existing directory of the host, options, directories that these name as {0}, {1} …); only the container sees them
    overlays: Sequence[tuple[str, str, Sequence[Source]]]
    mounts: Sequence[Mount]  # the first is the root; made in order. /proc and /dev are always there
    argv: Sequence[str]  # a program without a slash is searched in its own PATH
    environment: Sequence[str]  # `NAME=value`; nothing else is inherited
    pid_variables: Sequence[str]  # names whose value is the program's pid as it sees it
    directory: str  # `/`
    umask: int  # 0o022
    closed: Sequence[int]  # which of the streams 0 to 2 it is to find closed
    limits: Sequence[tuple[int, int, int]]  # number as in the module resource, soft, hard
    filters: Sequence[str]  # files with compiled system call filters
    user: Sequence[int]  # uid, gid, supplementary groups
    ids: tuple[str, str] | None  # maps of one more user namespace, in the kernel's form
    capabilities: int  # a bit each; none
    namespaces: Sequence[Literal["network", "uts", "cgroup"]]  # beside those for mounts, processes and IPC
    hostname: str  # with a "uts" namespace
    system: bool  # a production container: private mounts, own proc, sysfs and devpts with covers over them
    group: Literal["own", "caller", "terminal"]  # process group: its own; the caller's; its own, with the terminal
    pid_1: bool  # the program is PID 1 of a PID namespace nested in that of manor-init
    wait_all: bool  # it is over when no process is left
    restart_s: float | None  # init starts the program again, not earlier than this after its last start


# In the order of linux/capability.h, which is their number.
CAPABILITIES: Final = """
    CHOWN DAC_OVERRIDE DAC_READ_SEARCH FOWNER FSETID KILL SETGID SETUID SETPCAP LINUX_IMMUTABLE NET_BIND_SERVICE
    NET_BROADCAST NET_ADMIN NET_RAW IPC_LOCK IPC_OWNER SYS_MODULE SYS_RAWIO SYS_CHROOT SYS_PTRACE SYS_PACCT SYS_ADMIN
    SYS_BOOT SYS_NICE SYS_RESOURCE SYS_TIME SYS_TTY_CONFIG MKNOD LEASE AUDIT_WRITE AUDIT_CONTROL SETFCAP MAC_OVERRIDE
    MAC_ADMIN SYSLOG WAKE_ALARM BLOCK_SUSPEND AUDIT_READ PERFMON BPF CHECKPOINT_RESTORE
""".split()  # noqa: SIM905 (forty words read better as words)


def capability_mask(names: Iterable[str]) -> int:
    """Names with or without `CAP_` -> a bit each. Raises ValueError for an unknown one."""
    return sum({1 << CAPABILITIES.index(name.removeprefix("CAP_")) for name in names})


# What root in a development container keeps: apt, su and setcap work with it, and no mount can be changed.
USUAL_CAPABILITIES: Final = capability_mask(
    (
        "CHOWN", "DAC_OVERRIDE", "FOWNER", "FSETID", "KILL", "NET_BIND_SERVICE", "SETFCAP", "SETGID", "SETPCAP",
        "SETUID", "SYS_CHROOT",
    )
)  # fmt: skip
