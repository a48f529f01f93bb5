"""Find the image that a container runs, for cAdvisor's `image` label."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

from manor.cantal.sources.sysfs import read_text
from manor.kernel.mounts import parse_mount

PROCESSES_TRIED_MAX: Final = 4
_DOCKER_CGROUP = re.compile(r"/docker[-/]([0-9a-f]{64})(?:\.scope)?$")


class Image(NamedTuple):
    name: str = ""
    device: str = ""  # major:minor of the file system that holds a read-only image


def lithos_image(proc_root: Path, pids: Iterable[int | str]) -> Image:
    """Return the directory that is mounted as the container's root. It is unknown until the container has pivoted."""
    host = _root_mount(proc_root, "self")
    roots = (_root_mount(proc_root, pid) for pid in islice(pids, PROCESSES_TRIED_MAX))
    return next((root for root in roots if root.name and root != host), Image())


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
