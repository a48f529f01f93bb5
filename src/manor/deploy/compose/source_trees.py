"""Recognise a mount that only puts the build context over the image's own copy of it, for live editing."""

from __future__ import annotations

import posixpath
from pathlib import Path
from typing import Final

from manor.config.errors import ManorError
from manor.deploy.compose.images import read_build
from manor.deploy.compose.spec import Build, Mount

# An anonymous volume of such a name in a source tree holds no data: it uncovers what the build has put there.
BUILD_OUTPUTS: Final = frozenset({
    "node_modules", "bower_components", "vendor", "venv", ".venv", "env", "__pycache__", "deps", "_build", "build",
    "dist", "target", "bin", "obj", ".next", ".nuxt", ".output", ".svelte-kit", ".angular", ".bundle", ".cache", "tmp",
})  # fmt: skip


def is_source_tree(build: Build | None, mount: Mount) -> bool:
    """Return whether the mount's source is the build context, or contains it."""
    return build is not None and mount.type == "bind" and Path(build.context).is_relative_to(mount.source)


def image_has_files(build: Build | None, mount: Mount) -> bool:
    """Return whether the Dockerfile certainly copies the mounted directory to the mount point."""
    if build is None or mount.type != "bind" or Path(build.context) != Path(mount.source):
        return False
    try:
        parsed, ignore = read_build(build)
    except (OSError, ManorError):  # the build reports it
        return False
    lists_what_to_keep = not ignore.takes("any-other-name", is_directory=False)
    return posixpath.normpath(mount.target) in parsed.context_copies() and not lists_what_to_keep
