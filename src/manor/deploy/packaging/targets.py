"""The systems and architectures that nodes may have, and compilation of manor-init for them."""

from __future__ import annotations

import os
import platform
import shlex
import shutil
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Final, NamedTuple

from manor.config.errors import ManorError
from manor.deploy.packaging.sources import PACKAGE

# "ID VERSION_ID" of os-release(5) -> the version of its package `python3`
SYSTEMS: Final = {"debian 12": "3.11", "debian 13": "3.13", "ubuntu 24.04": "3.12", "ubuntu 26.04": "3.14"}
OLDEST: Final = {"debian": 12, "ubuntu": 24}
MACHINES: Final = {"amd64": "x86_64", "arm64": "aarch64"}  # dpkg's name -> the kernel's
_C_FLAGS: Final = ("-std=gnu23", "-static")
THIS_PYTHON: Final = f"{sys.version_info.major}.{sys.version_info.minor}"


class BuildFailed(ManorError):
    """The package, or a part of it, cannot be built."""


class Target(NamedTuple):
    """What a package depends on: a dpkg architecture and a Python version such as `3.11`."""

    architecture: str
    python: str

    def __str__(self) -> str:
        return f"python{self.python}-{self.architecture}"


def is_supported(system: str) -> bool:
    """Check an `ID VERSION_ID`. Debian testing and unstable have no version and count as new."""
    distribution, _, version = system.partition(" ")
    return distribution in OLDEST and (not version or int(version.partition(".")[0]) >= OLDEST[distribution])


def local_system() -> str:
    """Return `ID VERSION_ID`, or on a system without os-release(5), such as macOS, the platform's name."""
    try:
        release = platform.freedesktop_os_release()
    except OSError:
        return f"{sys.platform} "
    return f"{release['ID']} {release.get('VERSION_ID', '')}"


def local_architecture() -> str:
    return next((name for name, machine in MACHINES.items() if machine == platform.machine()), platform.machine())


def local_target() -> Target:
    """Return the target for machines like this one; manor itself may run on another Python than the system's."""
    return Target(local_architecture(), SYSTEMS.get(local_system(), THIS_PYTHON))


def has_compiler(architecture: str) -> bool:
    """Whether the system can link a static Linux program in C23 for an architecture."""
    compiler = _system_compiler(architecture)
    command = [*compiler, *_C_FLAGS, "-xc", "-", "-o", os.devnull]
    if sys.platform != "linux" or not shutil.which(compiler[0]):
        return False
    program = b"#include <linux/openat2.h>\nint main(void) { return 0; }\n"
    return subprocess.run(command, input=program, capture_output=True).returncode == 0


def _system_compiler(architecture: str) -> list[str]:
    if architecture == local_architecture():
        return shlex.split(os.environ.get("CC") or "cc")
    return [f"{MACHINES[architecture]}-linux-gnu-gcc"]


def compile_init(architecture: str, output: Path) -> None:
    """Compile manor-init as a static executable, with the system's compiler or else `ziglang`. Raises BuildFailed."""
    if has_compiler(architecture):
        compiler = _system_compiler(architecture)
    elif find_spec("ziglang"):
        compiler = [sys.executable, "-m", "ziglang", "cc", "-target", f"{MACHINES[architecture]}-linux-musl"]
    else:
        remedy = "install GCC 16 with the C library's development files, or run `pip install ziglang`"
        raise BuildFailed(f"manor needs a C23 compiler for {architecture}; {remedy}")
    unfinished = output.with_name(f".{output.name}.{os.getpid()}")
    flags = [*_C_FLAGS, "-Os", "-s", "-o", str(unfinished), str(PACKAGE / "host/container/init.c")]
    done = subprocess.run([*compiler, *flags], capture_output=True, text=True, env=os.environ | {"LC_ALL": "C"})
    if done.returncode != 0:
        raise BuildFailed(f"cannot compile manor-init for {architecture}:\n{done.stderr.strip()}")
    unfinished.rename(output)
