"""Switch one thread's filesystem credentials to those of another user."""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from manor.host.kernel import syscalls


@dataclass(frozen=True, slots=True)
class FileIdentity:
    """The fsuid, fsgid and supplementary groups, as ids of the caller's user namespace."""

    uid: int
    gid: int
    groups: tuple[int, ...]


class _CapabilityHeader(ctypes.Structure):
    _fields_ = (("version", ctypes.c_uint32), ("pid", ctypes.c_int))


class _Capabilities(ctypes.Structure):
    """Two of them make 64 bits."""

    _fields_ = tuple((name, ctypes.c_uint32) for name in ("effective", "permitted", "inheritable"))


_CAPABILITY_VERSION: Final = 0x2008_0522
_SETGROUPS: Final = {"x86_64": 116, "aarch64": 159}  # libc's wrapper would change all threads


@contextlib.contextmanager
def opening_files_as(identity: FileIdentity, *, keep_capabilities: bool = False) -> Iterator[None]:
    """Access files as another user in this thread only, by default without capabilities.

    Does nothing unless we are root. Sources: credentials(7), capabilities(7).
    """
    if os.geteuid() != 0:
        yield
        return
    libc, header = syscalls.libc, _CapabilityHeader(_CAPABILITY_VERSION, 0)
    before, none = (_Capabilities * 2)(), (_Capabilities * 2)()
    syscalls.check(libc.capget(ctypes.byref(header), before))
    for own, other in zip(before, none, strict=True):
        other.permitted, other.inheritable = own.permitted, own.inheritable
    own_groups, own_uid, own_gid = os.getgroups(), os.geteuid(), os.getegid()
    try:
        _set_groups(identity.groups)
        libc.setfsgid(identity.gid)
        libc.setfsuid(identity.uid)
        syscalls.check(libc.capset(ctypes.byref(header), before if keep_capabilities else none))
        if libc.setfsuid(-1) != identity.uid or libc.setfsgid(-1) != identity.gid:
            raise PermissionError(errno.EPERM, f"cannot open files as user {identity.uid}")
        yield
    finally:
        syscalls.check(libc.capset(ctypes.byref(header), before))
        libc.setfsuid(own_uid)
        libc.setfsgid(own_gid)
        _set_groups(own_groups)


def _set_groups(groups: Sequence[int]) -> None:
    numbers = (ctypes.c_uint32 * len(groups))(*groups)
    syscalls.syscall(_SETGROUPS[os.uname().machine], len(groups), ctypes.byref(numbers))
