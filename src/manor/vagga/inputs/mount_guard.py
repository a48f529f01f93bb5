"""Keep older buildah from deleting what was at the target of a `RUN --mount`.

It removes every target after the step, even one that the image had. So each target is reached through a symlink, which
an extra step creates. For an existing target, the symlink is the last part of the path, and is removed in its place.
For a new one it is an earlier part, so the mount point is removed, as in Docker.
"""

from __future__ import annotations

import posixpath
import shlex
from collections.abc import Mapping
from typing import Final

TARGETS_KEPT_SINCE: Final = (1, 31)
LINKS: Final = "/.vagga-mounts"
_NOT_MOUNTED: Final = ("/dev/", "/proc/", "/sys/")  # buildah skips targets that start so, but still removes them


def redirect_mounts(mounts: list[dict[str, str]]) -> dict[str, str]:
    """Change the mounts of one RUN in place. Returns each real target by its new path, relative to LINKS."""
    targets = {}
    for number, options in enumerate(mounts):
        target = options.get("target", "/")
        if options["type"] != "ssh" and target != "/" and not f"{target}/".startswith(_NOT_MOUNTED):
            if options["type"] == "cache":
                options.setdefault("id", target)
            options["target"] = f"{LINKS}/{number}{target}"
            targets[f"{number}{target}"] = target
    if targets:
        mounts.append({"type": "tmpfs", "target": f"/dev/..{LINKS}"})  # only to have the links removed
    return targets


def link_script(targets: Mapping[str, str]) -> str:
    """The shell script that creates the symlinks."""
    lines = ["set -e", "PATH=/usr/bin:/bin:$PATH", f"mkdir {LINKS}", f"cd {LINKS}"]
    for path, real in targets.items():
        link, parent, target = map(shlex.quote, (path, posixpath.dirname(path), real))
        existing, new = f"mkdir -p {parent}; ln -s {target} {link}", f"ln -s .. {path.partition('/')[0]}"
        lines.append(f"if [ -e {target} ] || [ -L {target} ]; then {existing}; else {new}; fi")
    return "\n".join([*lines, ""])
