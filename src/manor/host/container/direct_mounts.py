"""Make the mounts of a plan with `set_id`, which cannot use bubblewrap: that forces no-new-privileges and `nosuid`."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Final

from manor.host.container.plan import Mount
from manor.host.kernel import mounts
from manor.host.kernel.files import closing_fd
from manor.host.kernel.rooted_paths import open_beneath_no_symlinks

_FLAGS: Final = mounts.MS_NOSUID | mounts.MS_NODEV


def mount_directly(planned: Sequence[Mount]) -> tuple[str, list[str]]:
    """Return the root's path and manor-init's `--move` arguments. Call it in a private mount namespace. Raises OSError.

    The root is a mount whose /dev and /proc are no symlinks, and keeps its flags. The plan brings its own /dev, with
    the mount points in it. Other directories are staged in a tmpfs, so that their places are resolved after the pivot.
    """
    root = _path_of(planned[0])
    mounts.mount("tmpfs", f"{root}/proc", "tmpfs", _FLAGS, "mode=0700")
    moves = []
    for number, mount in enumerate(planned[1:]):
        at = place = mount[2]
        if "/dev" not in (place, os.path.dirname(place)):
            at = f"/proc/{number}"
            os.mkdir(root + at)
            moves += ["--move", at, place]
        _mount(mount, root + at)
    return root, moves


def _mount(mount: Mount, target: str) -> None:
    kind, source, _, mode, size = mount
    if kind == "tmpfs":
        mounts.mount("tmpfs", target, "tmpfs", _FLAGS, f"mode={mode:o},size={size}")
    elif kind == "device":
        mounts.bind(_path_of(mount), target)
    else:
        assert isinstance(source, tuple)
        opened = open_beneath_no_symlinks(source[0], source[1] or ".", os.O_PATH)
        with closing_fd(opened) as source_fd, closing_fd(os.open(target, os.O_PATH)) as target_fd:
            mounts.bind_descriptors(source_fd, target_fd, read_only=kind == "read-only")


def _path_of(mount: Mount) -> str:
    """The source of the root or a device, which are the launcher's own."""
    assert isinstance(mount[1], tuple)
    return os.path.join(*filter(None, mount[1]))
