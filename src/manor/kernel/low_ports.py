"""Let the processes of one cgroup bind ports below 1024 in a network namespace that they do not own.

Root in a user namespace lacks CAP_NET_BIND_SERVICE there, and `ip_unprivileged_port_start` would open the ports to all
users of the machine. Since Linux 5.12, a cgroup's BPF bind hook can waive the check. Source: include/uapi/linux/bpf.h.
"""

from __future__ import annotations

import ctypes
import os
import struct
from typing import Final

from manor.kernel.syscalls import syscall

_BPF: Final = {"x86_64": 321, "aarch64": 280}  # the system call's number
_PROG_LOAD, _PROG_ATTACH = 5, 8
_CGROUP_SOCK_ADDR: Final = 18  # the program type
_BIND_HOOKS: Final = (8, 9)  # BPF_CGROUP_INET4_BIND, BPF_CGROUP_INET6_BIND
_ALLOW_WITHOUT_CAPABILITY: Final = 3
_INSTRUCTION: Final = struct.Struct("=BBhi")
_PROGRAM: Final = (_INSTRUCTION.pack(0xB7, 0, 0, _ALLOW_WITHOUT_CAPABILITY), _INSTRUCTION.pack(0x95, 0, 0, 0))  # return


def allow_low_ports(cgroup: int) -> None:
    """`cgroup`: the descriptor of a v2 directory. It lasts until that is removed. Raises OSError."""
    code, no_license = ctypes.create_string_buffer(b"".join(_PROGRAM)), ctypes.create_string_buffer(b"")
    pointers = ctypes.addressof(code), ctypes.addressof(no_license)
    for hook in _BIND_HOOKS:
        program = _bpf(_PROG_LOAD, struct.pack("=IIQQ44xI", _CGROUP_SOCK_ADDR, len(_PROGRAM), *pointers, hook))
        try:
            _bpf(_PROG_ATTACH, struct.pack("=III", cgroup, program, hook))
        finally:
            os.close(program)


def _bpf(command: int, attributes: bytes) -> int:
    return syscall(_BPF[os.uname().machine], command, ctypes.create_string_buffer(attributes), len(attributes))
