"""Let the processes of one cgroup bind ports below 1024 in a network namespace that they do not own.

Root in a user namespace lacks CAP_NET_BIND_SERVICE there, and `ip_unprivileged_port_start` would open the ports to all
users of the machine. Since Linux 5.12, a cgroup's BPF bind hook can waive the check. Source: include/uapi/linux/bpf.h.
"""

from __future__ import annotations

import ctypes
import os
import struct
from typing import Final

from manor.host.kernel.syscalls import syscall

_BPF: Final = {"x86_64": 321, "aarch64": 280}  # the system call's number
_PROG_LOAD, _PROG_ATTACH = 5, 8
_CGROUP_SOCK_ADDR: Final = 18  # the program type
_BIND_HOOKS: Final = (8, 9)  # BPF_CGROUP_INET4_BIND, BPF_CGROUP_INET6_BIND
_ALLOW, _ALLOW_WITHOUT_CAPABILITY = 1, 3
_INSTRUCTION: Final = struct.Struct("=BBhI")  # operation, registers, offset, constant
_CALL, _SKIP_IF_EQUAL_32, _SET, _EXIT = 0x85, 0x16, 0xB7, 0x95  # all on register 0
_GET_CURRENT_UID_GID: Final = 15  # the uid is in the low half


def allow_low_ports(cgroup: int, only_uid: int | None = None) -> None:
    """`cgroup`: the descriptor of a v2 directory. It lasts until that is removed. Raises OSError.

    `only_uid` restricts this to one user, as the machine numbers it.
    """
    steps = [(_SET, 0, _ALLOW_WITHOUT_CAPABILITY), (_EXIT, 0, 0)]
    if only_uid is not None:
        for_others = [(_SET, 0, _ALLOW), (_EXIT, 0, 0)]
        steps = [(_CALL, 0, _GET_CURRENT_UID_GID), (_SKIP_IF_EQUAL_32, len(for_others), only_uid), *for_others, *steps]
    packed = b"".join(_INSTRUCTION.pack(operation, 0, offset, constant) for operation, offset, constant in steps)
    code, no_license = ctypes.create_string_buffer(packed), ctypes.create_string_buffer(b"")
    pointers = ctypes.addressof(code), ctypes.addressof(no_license)
    for hook in _BIND_HOOKS:
        program = _bpf(_PROG_LOAD, struct.pack("=IIQQ44xI", _CGROUP_SOCK_ADDR, len(steps), *pointers, hook))
        try:
            _bpf(_PROG_ATTACH, struct.pack("=III", cgroup, program, hook))
        finally:
            os.close(program)


def _bpf(command: int, attributes: bytes) -> int:
    return syscall(_BPF[os.uname().machine], command, ctypes.create_string_buffer(attributes), len(attributes))
