"""Node packages: `!NpmConfig`, `!NpmInstall`, `!NpmDependencies`. Node stays, npm does not."""

from __future__ import annotations

import contextlib
import os
import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, ClassVar, Final

import msgspec

from manor.config.units import Length
from manor.kernel import rooted_paths
from manor.vagga.errors import UnknownVersion
from manor.vagga.inputs.file_digests import ProjectFiles
from manor.vagga.inputs.path_rules import ProjectPath
from manor.vagga.steps.packages import install_packages
from manor.vagga.steps.step import CacheInputs, Step

if TYPE_CHECKING:
    from manor.vagga.steps.build_root import BuildRoot

CACHE: Final = "/run/vagga/npm"
MODULES: Final = "/usr/lib/node_modules"
PACKAGE_BYTES_MAX: Final = 16 << 20
QUIETLY: Final = ("--no-audit", "--no-fund", "--no-update-notifier", "--loglevel=error", f"--cache={CACHE}")


class NpmConfig(Step, frozen=True, kw_only=True):
    """How the Node steps that follow install; replaces an earlier one."""

    layer: ClassVar[bool] = False

    npm_exe: str = "npm"
    install_node: bool = True

    def build(self, guest: BuildRoot) -> None:
        guest.state.tools["npm"] = {"npm_exe": self.npm_exe, "install_node": self.install_node}


class NpmInstall(Step, frozen=True):
    """Packages for all users, their programs in /usr/bin."""

    content: ClassVar[str] = "packages"

    packages: Annotated[tuple[str, ...], Length(1)]

    def build(self, guest: BuildRoot) -> None:
        npm = _prepare(guest, self.packages)
        guest.run([*npm, "install", "--global", "--prefix=/usr", *QUIETLY, "--", *self.packages])


class NpmDependencies(Step, frozen=True, kw_only=True):
    """What `package.json` lists; exactly what a `package-lock.json` beside it says."""

    file: ProjectPath = "package.json"
    dev: bool = True

    def counts(self, files: ProjectFiles) -> CacheInputs:
        return {"package": files.text(self.file), "lock": self._lock(files), "dev": self.dev}

    def _lock(self, files: ProjectFiles) -> str | None:
        try:
            return files.text(os.path.join(os.path.dirname(self.file), "package-lock.json"))
        except UnknownVersion:
            return None

    def build(self, guest: BuildRoot) -> None:
        """In a directory of its own, from where the modules go to their place."""
        package, lock = guest.counted["package"], guest.counted["lock"]
        npm = _prepare(guest, [package])
        guest.write("/tmp/npm/package.json", package.encode())
        if lock is not None:
            guest.write("/tmp/npm/package-lock.json", lock.encode())
        words = [*npm, "ci" if lock is not None else "install", *QUIETLY, *([] if self.dev else ["--omit=dev"])]
        guest.run(["/bin/sh", "-exc", f"""
            cd /tmp/npm && {shlex.join(words)}
            mkdir -p {MODULES} node_modules/.bin
            cp -a node_modules/. {MODULES}/
            for program in node_modules/.bin/*; do
                [ ! -e "$program" ] || ln -sf "../lib/node_modules/.bin/${{program##*/}}" /usr/bin/
            done
            """])  # fmt: skip
        guest.remove("/tmp/npm")


def _prepare(guest: BuildRoot, specs: Sequence[str]) -> list[str]:
    """Node, and npm with what it needs for these; how it is called."""
    config = guest.state.tools.get("npm", {})
    program = config.get("npm_exe", "npm")
    needed = ["npm", "ca-certificates"] if program == "npm" else []
    needed += ["git"] if "git+" in "\n".join(specs) else []
    install_packages(guest, ["nodejs"] if config.get("install_node", True) else [], for_build=needed)
    guest.lend(guest.cache("npm"), CACHE, writable=True)
    registry = guest.settings.npm_registry
    return [program, *([f"--registry={registry}"] if registry else [])]


def installed_modules(root: Path) -> str:
    """Name and version of all that lies in the global directory."""
    found = []
    for name in _names(root, MODULES):
        for module in [f"{name}/{inner}" for inner in _names(root, f"{MODULES}/{name}")] if name[0] == "@" else [name]:
            # It is whatever somebody has put there.
            with contextlib.suppress(OSError, msgspec.MsgspecError, AttributeError):
                text = rooted_paths.read_inside(root, f"{MODULES}/{module}/package.json", PACKAGE_BYTES_MAX)
                described = msgspec.json.decode(text)
                found.append(f"{described.get('name')}@{described.get('version')}\n")
    return "".join(sorted(found))


def _names(root: Path, path: str) -> list[str]:
    with contextlib.suppress(OSError), contextlib.ExitStack() as held:
        held.callback(os.close, directory := rooted_paths.open_inside(root, path, os.O_RDONLY | os.O_DIRECTORY))
        return os.listdir(directory)
    return []
