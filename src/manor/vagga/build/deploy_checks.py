"""Warn about problems that lithos would have with a deployment image (a container named `deploy` or `deploy-*`).

Container configs are validated by lithos' own reader. The other checks: /work is empty, mount points exist, no
file is world-writable, and bytecode stays valid after delivery.
"""

from __future__ import annotations

import stat
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from manor.config.errors import name_first
from manor.host.kernel import rooted_paths
from manor.vagga.image_store.file_index import Entry, read_entries
from manor.vagga.image_store.store import Image
from manor.vagga.steps.image_config import IMAGE_CONFIG

# One warning names at most this many files.
NAMED_MAX: Final = 3
# This is the lowest bit of the flags that follow the magic number (PEP 552).
PYC_CHECKED_BY_HASH: Final = 1
# The distribution manages the bytecode in these directories.
SYSTEM_PYTHON: Final = ("usr/lib/", "usr/share/")
OPEN_DIRECTORIES: Final = ("tmp/", "var/tmp/", "dev/", "run/")


def is_deployment(name: str) -> bool:
    """Whether a container's name marks it as a deployment image."""
    return name == "deploy" or name.startswith("deploy-")


def find_warnings(image: Image) -> Iterator[str]:
    """Yield one line for each problem."""
    root = image.root
    configs = sorted((root / "config").glob("*.yaml"))
    if not configs:
        yield "no /config/*.yaml in the image; lithos needs one to run it"
    names = [f"/config/{path.name}" for path in configs]
    imported = "image" in image.meta().state.tools
    for name in names:
        if not (imported and name == IMAGE_CONFIG):
            yield from _config_warnings(root, name)
    if imported and names == [IMAGE_CONFIG]:
        # A published image runs as it is.
        return
    if any((root / "work").iterdir()):
        yield "there is something below /work, which is the project here and nothing in production; copy it elsewhere"
    yield from _file_warnings(root, read_entries(image.directory / "files"))


def _config_warnings(root: Path, config: str) -> Iterator[str]:
    from manor.config.errors import ConfigError
    from manor.host.lithos_files.container_file import read_container

    try:
        value = read_container(root, config).value
    except ConfigError as error:
        yield from (str(problem) for problem in error.problems)
        return
    if not _is(root, value.executable, stat.S_ISREG):
        yield f"{config}: the executable `{value.executable}` is not in the image; install it or correct the path"
    if value.writable_root:
        # In a writable root, lithos creates missing directories.
        return
    if not _is(root, value.workdir, stat.S_ISDIR):
        yield f"{config}: the work directory `{value.workdir}` is not in the image; add `!EnsureDir {value.workdir}`"
    for place in sorted(value.volumes):
        if place.startswith("/dev/"):
            # lithos makes /dev itself, with the mount points in it.
            continue
        if not _is(root, place, lambda mode: stat.S_ISDIR(mode) or stat.S_ISREG(mode)):
            yield f"{config}: the mount point `{place}` is not in the image; add `!EnsureDir {place}`"


def _is(root: Path, path: str, kind: Callable[[int], bool]) -> bool:
    try:
        return kind(rooted_paths.stat_inside(root, path).st_mode)
    except OSError:
        return False


def _file_warnings(root: Path, entries: dict[str, Entry]) -> Iterator[str]:
    files = {p: entry for p, entry in entries.items() if entry.kind == "f" and not p.startswith(OPEN_DIRECTORIES)}
    if writable := [path for path, entry in files.items() if entry.mode & 0o002]:
        yield f"world-writable files: {_named(writable)}; remove the permission"
    own = [path for path in files if path.endswith(".pyc") and not path.startswith(SYSTEM_PYTHON)]
    if by_time := [path for path in own if _checked_by_time(root / path)]:
        yield f"byte code that is checked by time stamp and so not used after delivery: {_named(by_time)}"


def _checked_by_time(path: Path) -> bool:
    with open(path, "rb") as file:
        header = file.read(8)
    return len(header) == 8 and not header[4] & PYC_CHECKED_BY_HASH


def _named(paths: list[str]) -> str:
    return name_first([f"/{path}" for path in sorted(paths)], NAMED_MAX)
