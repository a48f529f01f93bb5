"""Find the image that a container runs, for cAdvisor's `image` label, and measure its writable layer."""

from __future__ import annotations

import contextlib
import json
import os
import re
from collections.abc import Iterable
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

from manor.cantal.sources.sysfs import read_text
from manor.host.kernel.files import closing_fd
from manor.host.kernel.mounts import parse_mount

PROCESSES_TRIED_MAX: Final = 4
_OVERLAY: Final = "overlay"  # the source of such a mount
_DOCKER_CGROUP = re.compile(r"/docker[-/]([0-9a-f]{64})(?:\.scope)?$")


class Image(NamedTuple):
    name: str = ""
    device: str = ""  # major:minor of the file system that is mounted as its root


def lithos_image(proc_root: Path, pids: Iterable[int | str]) -> Image:
    """Return the directory that is mounted as the container's root. It is unknown until the container has pivoted."""
    host = _root_mount(proc_root, "self")
    roots = (_root_mount(proc_root, pid) for pid in islice(pids, PROCESSES_TRIED_MAX))
    return next((root for root in roots if root.name and root != host), Image())


def measure_writable_layer(proc_root: Path, image: Image, pids: Iterable[int]) -> os.statvfs_result | None:
    """Return the usage of a lithos container's writable layer, if its root is an overlay."""
    for pid in islice(pids, PROCESSES_TRIED_MAX) if image.name == _OVERLAY else ():
        with contextlib.suppress(OSError), closing_fd(os.open(proc_root / f"{pid}/root", os.O_PATH)) as root:
            device = os.fstat(root).st_dev
            if f"{os.major(device)}:{os.minor(device)}" == image.device:  # the process may have another root
                return os.fstatvfs(root)
    return None


def docker_image(host_root: Path, cgroup: str) -> Image:
    """Return the image from Docker's state directory, if this cgroup is a Docker container."""
    found = _DOCKER_CGROUP.search(cgroup)
    if found is None:
        return Image()
    try:
        state = json.loads(read_text(host_root / "var/lib/docker/containers" / found[1] / "config.v2.json"))
        return Image(str(state["Config"]["Image"]))
    except (ValueError, KeyError, TypeError):
        return Image()


def _root_mount(proc_root: Path, pid: int | str) -> Image:
    for line in reversed(read_text(proc_root / str(pid) / "mountinfo").split("\n")):
        if line.split(" ", 5)[4:5] == ["/"]:
            mount = parse_mount(line)
            return Image(mount.root.removesuffix("//deleted").rpartition("/")[2] or mount.source, mount.device)
    return Image()
