"""Compile seccomp profiles in OCI or Docker format to BPF with libseccomp.

Compiling takes 20 ms and loading 0.3 ms, so compiled filters are cached in files named by digest. Sources: seccomp.h of
libseccomp 2.5; OCI runtime specification 1.0.2, config-linux.md; profiles/seccomp of moby.
"""

from __future__ import annotations

import ctypes
import errno
import functools
import hashlib
import os
import platform
import re
import termios
import threading
from collections.abc import Iterable
from pathlib import Path
from typing import Annotated, Any, Final

import msgspec

from manor.config.errors import ManorError
from manor.config.files import decode_text, read_at_most
from manor.host.kernel.files import write_whole
from manor.host.kernel.process import kernel_version

_ACTIONS: Final = {
    "SCMP_ACT_KILL": 0x00000000, "SCMP_ACT_KILL_THREAD": 0x00000000, "SCMP_ACT_KILL_PROCESS": 0x80000000,
    "SCMP_ACT_TRAP": 0x00030000, "SCMP_ACT_ERRNO": 0x00050000, "SCMP_ACT_LOG": 0x7FFC0000,
    "SCMP_ACT_ALLOW": 0x7FFF0000,
}  # fmt: skip
_OPERATIONS: Final = {
    "SCMP_CMP_NE": 1, "SCMP_CMP_LT": 2, "SCMP_CMP_LE": 3, "SCMP_CMP_EQ": 4, "SCMP_CMP_GE": 5, "SCMP_CMP_GT": 6,
    "SCMP_CMP_MASKED_EQ": 7,
}  # fmt: skip
# This is SCMP_FLTATR_CTL_OPTIMIZE. Set to 2, it arranges the system calls in a tree instead of a list.
_OPTIMIZE: Final = 8
# libseccomp calls this value __NR_SCMP_ERROR.
_UNKNOWN_CALL: Final = -1
_SIZE_MAX: Final = 1 << 20
# This is the kernel's BPF_MAXINSNS. An instruction has 8 bytes.
_INSTRUCTIONS_MAX: Final = 4096
_DOCKER_ARCHITECTURES: Final = {"x86_64": "amd64", "aarch64": "arm64"}

_compiling = threading.Lock()

# An errno has 16 bits, because higher bits would change the action.
_Errno = Annotated[int, msgspec.Meta(ge=0, le=0xFFFF)]

# This ioctl pastes text on a virtual console; see ioctl_console(2).
TIOCLINUX: Final = 0x541C


class BadProfile(ManorError):
    """A seccomp profile cannot be read or compiled."""


class _Part(msgspec.Struct, frozen=True, rename="camel"):
    """Base of the profile structs. Unknown fields are ignored, as in other runtimes."""


class _Argument(_Part, frozen=True):
    index: int
    value: int
    op: str
    value_two: int = 0


class _Condition(_Part, frozen=True):
    """Docker's `includes` or `excludes` of a rule."""

    arches: tuple[str, ...] | None = None
    caps: tuple[str, ...] | None = None
    min_kernel: Annotated[str, msgspec.Meta(pattern=r"^(\d+\.\d+)?$")] | None = None

    def evaluate(self, capabilities: set[str]) -> list[bool]:
        """Return one result per test that the condition contains."""
        results = [name.removeprefix("CAP_") in capabilities for name in self.caps or ()]
        if self.arches:
            results.append(_DOCKER_ARCHITECTURES.get(platform.machine(), platform.machine()) in self.arches)
        if self.min_kernel:
            results.append(kernel_version() >= tuple(map(int, self.min_kernel.split("."))))
        return results


class _Rule(_Part, frozen=True):
    action: str
    names: tuple[str, ...] | None = None
    # Older Docker profiles have `name` instead of `names`.
    name: str = ""
    errno_ret: _Errno | None = None
    args: tuple[_Argument, ...] | None = None
    includes: _Condition | None = None
    excludes: _Condition | None = None

    def __post_init__(self) -> None:
        if bool(self.name) == (self.names is not None):
            raise ValueError("a rule needs either `names` or `name`")


class _ArchitectureGroup(_Part, frozen=True):
    architecture: str
    sub_architectures: tuple[str, ...] | None = None


class Profile(_Part, frozen=True):
    """`linux.seccomp` of an OCI config, with Docker's extensions."""

    default_action: str
    default_errno_ret: _Errno | None = None
    architectures: tuple[str, ...] = ()
    syscalls: tuple[_Rule, ...] = ()
    arch_map: tuple[_ArchitectureGroup, ...] | None = None


# Blocks input injection into a terminal shared with the caller. Only the lower 32 bits of an ioctl request matter to
# the kernel, so only they are compared.
NO_TYPING: Final = Profile(
    default_action="SCMP_ACT_ALLOW",
    architectures=("SCMP_ARCH_X86_64", "SCMP_ARCH_X86", "SCMP_ARCH_X32") if platform.machine() == "x86_64" else (),
    syscalls=tuple(
        _Rule(
            names=("ioctl",),
            action="SCMP_ACT_ERRNO",
            args=(_Argument(index=1, value=0xFFFF_FFFF, value_two=request, op="SCMP_CMP_MASKED_EQ"),),
        )
        for request in (termios.TIOCSTI, TIOCLINUX)
    ),
)


def filter_file(profile: Profile | dict[str, Any], directory: Path) -> str:
    """Return the path of the compiled filter in a private cache directory, compiling it if needed.

    The name has digests of the profile and of the filter, so a damaged file is compiled again. Raises BadProfile.
    """
    text = msgspec.json.encode(profile)
    key = _digest(text + platform.release().encode())
    # The lock keeps concurrent starts from each compiling the filter.
    with _compiling:
        for path in directory.glob(f"{key}-*.bpf"):
            if path.stem == f"{key}-{_digest(path.read_bytes())}":
                return str(path)
        code = compiled(msgspec.json.decode(text, type=Profile))
        path = directory / f"{key}-{_digest(code)}.bpf"
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        # The write is durable, because vagga's cached plans use the file without checking its digest.
        write_whole(path, code, mode=0o600, durable=True)
    return str(path)


def _digest(content: bytes) -> str:
    return hashlib.blake2b(content, digest_size=12).hexdigest()


def read_profile(path: Path) -> Profile:
    """Read a JSON profile in OCI or Docker format. Raises BadProfile."""
    text = b""
    try:
        content = read_at_most(path, _SIZE_MAX + 1)
        if len(content) > _SIZE_MAX:
            raise ValueError("larger than 1 MiB")
        text = decode_text(content, "strict").encode()
        return msgspec.json.decode(text, type=Profile)
    except OSError as error:
        raise BadProfile(f"{path}: {error.strerror}; name a JSON profile in OCI form") from error
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        offset = re.search(r"\(byte (\d+)\)$", str(error))
        lines = text[: int(offset[1]) if offset else 0].split(b"\n")
        raise BadProfile(
            f"{path}:{len(lines)}:{len(lines[-1]) + 1}: {error}; give a JSON profile in OCI form"
        ) from error


def check_profile(path: Path, capabilities: Iterable[str]) -> None:
    """Raise BadProfile unless the file can be read and compiled."""
    profile = read_profile(path)
    try:
        compiled(resolve_profile(profile, capabilities))
    except BadProfile as error:
        raise BadProfile(f"{path}: {error}") from None


def resolve_profile(profile: Profile, capabilities: Iterable[str]) -> Profile:
    """Evaluate Docker's extensions for this machine and these capabilities (names without `CAP_`).

    As in Docker, a rule applies if every test of its `includes` passes and no test of its `excludes` does.
    """
    held, architectures = set(capabilities), list(profile.architectures)
    rules = tuple(
        msgspec.structs.replace(rule, includes=None, excludes=None)
        for rule in profile.syscalls
        if all((rule.includes or _Condition()).evaluate(held))
        and not any((rule.excludes or _Condition()).evaluate(held))
    )
    for group in profile.arch_map or ():
        if group.architecture == f"SCMP_ARCH_{platform.machine().upper()}":
            architectures += [group.architecture, *(group.sub_architectures or ())]
    return msgspec.structs.replace(profile, syscalls=rules, architectures=tuple(architectures), arch_map=None)


def compiled(profile: Profile) -> bytes:
    """Compile a profile to BPF, skipping system calls that this libseccomp does not know."""
    library, profile = _library(), resolve_profile(profile, ())
    default = _action(profile.default_action, profile.default_errno_ret)
    context = ctypes.c_void_p(library.seccomp_init(default))
    if not context:
        raise BadProfile(f"`{profile.default_action}` cannot be the default action of a seccomp filter")
    try:
        for name in profile.architectures:
            token = library.seccomp_arch_resolve_name(name.removeprefix("SCMP_ARCH_").lower().encode())
            if not token:
                raise BadProfile(f"`{name}` is not an architecture that libseccomp knows; leave it out")
            _check(library.seccomp_arch_add(context, token), name, allowed=errno.EEXIST)
        _check(library.seccomp_attr_set(context, _OPTIMIZE, 2), "optimize")
        for rule in profile.syscalls:
            # libseccomp rejects a rule that repeats the default action.
            if _action(rule.action, rule.errno_ret).value != default.value:
                _add(library, context, rule)
        with open(os.memfd_create("filter"), "w+b") as file:
            _check(library.seccomp_export_bpf(context, file.fileno()), "export")
            if os.fstat(file.fileno()).st_size > 8 * _INSTRUCTIONS_MAX:
                raise BadProfile(f"the filter exceeds the kernel's {_INSTRUCTIONS_MAX} instructions; remove rules")
            return os.pread(file.fileno(), _SIZE_MAX, 0)
    finally:
        library.seccomp_release(context)


def _add(library: ctypes.CDLL, context: ctypes.c_void_p, rule: _Rule) -> None:
    action = _action(rule.action, rule.errno_ret)
    arguments = [_compare(argument) for argument in rule.args or ()]
    array = (_Compare * max(1, len(arguments)))(*arguments)
    for name in rule.names or (rule.name,):
        number = library.seccomp_syscall_resolve_name(name.encode())
        if number != _UNKNOWN_CALL:
            result = library.seccomp_rule_add_array(context, action, number, len(arguments), array)
            # EDOM means that one of the architectures lacks this system call.
            _check(result, name, allowed=errno.EDOM)


class _Compare(ctypes.Structure):
    _fields_ = (
        ("argument", ctypes.c_uint),
        ("operation", ctypes.c_int),
        ("a", ctypes.c_uint64),
        ("b", ctypes.c_uint64),
    )


def _compare(argument: _Argument) -> _Compare:
    if argument.op not in _OPERATIONS:
        raise BadProfile(f"`{argument.op}` is not a comparison; use one of {', '.join(_OPERATIONS)}")
    return _Compare(argument.index, _OPERATIONS[argument.op], argument.value, argument.value_two)


def _action(name: str, errno_ret: int | None) -> ctypes.c_uint32:
    if name not in _ACTIONS:
        raise BadProfile(f"`{name}` is not an action of a seccomp filter; known are {', '.join(_ACTIONS)}")
    number = (errno.EPERM if errno_ret is None else errno_ret) if name == "SCMP_ACT_ERRNO" else 0
    return ctypes.c_uint32(_ACTIONS[name] | number)


def _check(result: int, what: str, allowed: int = 0) -> None:
    if result < 0 and result != -allowed:
        raise BadProfile(f"libseccomp refuses `{what}`: {os.strerror(-result)}")


@functools.cache
def _library() -> ctypes.CDLL:
    try:
        # PyDLL keeps the GIL, which is faster for a profile's thousand short calls. Only the slow export releases it.
        library = ctypes.PyDLL("libseccomp.so.2")
        vars(library)["seccomp_export_bpf"] = ctypes.CDLL("libseccomp.so.2").seccomp_export_bpf
    except OSError as error:
        raise BadProfile("libseccomp is missing; install the package `libseccomp2`") from error
    library.seccomp_init.restype = ctypes.c_void_p
    library.seccomp_arch_resolve_name.restype = ctypes.c_uint32
    return library
