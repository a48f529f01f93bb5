"""Download the locked wheels of manor's runtime dependencies for a target."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Final

from uv import find_uv_bin

from manor.deploy.packaging.targets import MACHINES, BuildFailed, Target

PLATFORM: Final = "manylinux_2_36"  # the glibc of Debian 12, the oldest supported system


def runtime_requirements(lock: str) -> str:
    """Drop the development tools from a lock file, by following the `# via` comments of `uv pip compile`."""
    entries = {entry.partition("==")[0]: entry for entry in re.split(r"(?m)^(?=\w)", lock) if entry}
    parents = {name: set(re.findall(r"(?m)^ +#(?: via)? +(\S.*)$", entry)) for name, entry in entries.items()}
    needed = {"manor (pyproject.toml)"}
    while more := {name for name in entries.keys() - needed if parents[name] & needed}:
        needed |= more
    return "".join(entry for name, entry in entries.items() if name in needed)


def unpack_wheels(requirements: str, target: Target, directory: Path) -> None:
    """Unpack the hash-checked wheels into a directory. Raises BuildFailed."""
    command = [
        find_uv_bin(), "pip", "install", "--quiet", "--no-deps", "--require-hashes", "--only-binary=:all:",
        f"--python={sys.executable}", f"--python-version={target.python}",
        f"--python-platform={MACHINES[target.architecture]}-{PLATFORM}", f"--target={directory}", "--requirement=-",
    ]  # fmt: skip
    index = {"UV_DEFAULT_INDEX": url} if (url := os.environ.get("PIP_INDEX_URL")) else {}
    # Not in the user's project, whose pyproject.toml would configure uv.
    done = subprocess.run(command, input=requirements, capture_output=True, text=True, env=index | os.environ, cwd="/")
    if done.returncode != 0:
        raise BuildFailed(
            f"cannot download manor's dependencies for {target}: {' '.join(done.stderr.split())}; "
            "set UV_DEFAULT_INDEX to use a mirror, or pass a package built elsewhere with --package"
        )
