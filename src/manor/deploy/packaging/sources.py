"""Locate manor's own files, in a checkout or an installation, and derive the package version from them.

The wheel's build hook imports this module, so it uses only the standard library.
"""

from __future__ import annotations

import os
import subprocess
import time
import tomllib
from collections.abc import Iterator
from hashlib import blake2b
from pathlib import Path
from typing import Final

from manor import VERSION

PACKAGE: Final = Path(__file__).resolve().parents[2]
IS_CHECKOUT: Final = not (PACKAGE / "share").is_dir()
# A wheel has a copy of SHARED, and the files of `commit_files`, in manor/share.
SHARE: Final = PACKAGE.parents[1] if IS_CHECKOUT else PACKAGE / "share"
SHARED: Final = ("examples", "packaging", "LICENSE", "pyproject.toml", "requirements.lock")
COMMIT_TIME: Final = "commit-time"
_COMMIT: Final = "commit"
INIT: Final = "host/container/manor-init"
# What running an example leaves in its directory.
GENERATED: Final = frozenset({"secrets", "db.sqlite3", "node_modules", "target"})


def cache_directory() -> Path:
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "manor"


def walk(path: Path, skip: frozenset[str] = frozenset()) -> Iterator[Path]:
    """List the files at or below a path in a stable order, without caches, editor backups and the names in `skip`."""
    if path.is_file():
        yield path
    elif path.is_dir():
        for child in sorted(path.iterdir()):
            hidden = child.name.startswith(".") and not child.name.endswith("ignore")
            if not (hidden or child.name in skip or child.name == "__pycache__" or child.name.endswith("~")):
                yield from walk(child, skip)


def shared_files() -> dict[str, Path]:
    """Map `share/...` to the data files that are stored outside the Python package in a checkout."""
    return {f"share/{path.relative_to(SHARE)}": path for name in SHARED for path in walk(SHARE / name, GENERATED)}


def source_files() -> dict[str, Path]:
    """Map paths in the installed Python package to files. manor-init is left out: it varies with the compiler."""
    own = {str(path.relative_to(PACKAGE)): path for path in walk(PACKAGE, frozenset({"share", "manor-init"}))}
    return own | shared_files()


def shipped_init(machine: str) -> str:
    """Return where a wheel has manor-init for a machine such as `aarch64`, relative to the package."""
    return f"host/container/{machine}/manor-init"


def entry_points() -> dict[str, str]:
    """Map each command to its `module:function`."""
    return dict(tomllib.loads((SHARE / "pyproject.toml").read_text())["project"]["scripts"])


def commit_time() -> int:
    """Return the Unix time of the commit that this manor was built from, or 0 for a source tree without git."""
    return int(_about_commit(COMMIT_TIME, "%ct") or 0)


def commit() -> str:
    """Return the start of that commit's hash, or "" without git."""
    return _about_commit(_COMMIT, "%H")[:8]


def commit_files() -> dict[str, str]:
    """Map `share/...` to the texts that tell an installation its commit."""
    return {f"share/{COMMIT_TIME}": f"{commit_time()}\n", f"share/{_COMMIT}": f"{commit()}\n"}


def _about_commit(file: str, git_format: str) -> str:
    if (SHARE / file).exists():
        return (SHARE / file).read_text().strip()
    command = ["git", f"--git-dir={SHARE / '.git'}", "log", "-1", "--no-show-signature", f"--format={git_format}"]
    try:
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()
    except (OSError, subprocess.CalledProcessError):
        return ""


def package_version() -> str:
    """Return `VERSION+gitTIME.DIGEST`: the commit time orders versions, the digest tells uncommitted changes apart."""
    digest = blake2b(digest_size=4)
    for name, path in source_files().items():
        content = path.read_bytes()
        digest.update(f"{name}\0{len(content)}\0".encode() + content)
    committed = time.strftime("%Y%m%d%H%M%S", time.gmtime(commit_time()))
    upstream = VERSION.replace(".dev", "~dev").replace("rc", "~rc")  # so that dpkg sorts them before the release
    return f"{upstream}+git{committed}.{digest.hexdigest()}"
