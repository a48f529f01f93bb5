"""Refuse a Compose service whose program is not in its image, before anything is uploaded or stopped.

Only a node can judge a mounted program, or an image that it has built. There the start fails, and with it the update.
"""

from __future__ import annotations

import posixpath
import stat
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

from manor.config.errors import Position, visible
from manor.config.findings import Finding, Severity
from manor.deploy.compose.parser.model import Project
from manor.deploy.deployment.release import BuiltRelease
from manor.host.kernel.rooted_paths import stat_inside
from manor.host.lithos_files.container import ContainerConfig
from manor.image_delivery.layers import locate
from manor.image_delivery.source import shared_layers


def check_executables(project: Project, release: BuiltRelease) -> Iterator[Finding]:
    """Yield an error if a service or job of a release that was built here cannot be executed."""
    spec = release.spec
    if spec.setup_services is not None:  # it starts only some of them
        return
    stopped = {name for name, daemon in spec.declared("daemons").items() if str(daemon.get("instances")) == "0"}
    started = {name: record for name, record in spec.services.items() if name not in stopped}
    for name, _, root, config in release.built(started):
        problem = _find_problem(root, config)
        if problem is not None:
            yield Finding(Severity.ERROR, f"{_find_position(project, name)}: {name}: {visible(problem)}")


def _find_problem(root: Path, config: ContainerConfig) -> str | None:
    path = config.executable
    if any(PurePosixPath(path).is_relative_to(mount_point) for mount_point in config.volumes):
        return None
    lower = list(reversed(shared_layers(root).values()))
    try:
        mode = stat_inside(*locate(root, path, lower=lower)).st_mode
    except (FileNotFoundError, NotADirectoryError):
        program = posixpath.basename(path)
        return f"the image has no program `{program}` ({path}); correct the name, or install it"
    except OSError:  # such as a directory that only the image's user may read
        return None
    if not stat.S_ISREG(mode) or not mode & 0o111:
        return f"`{path}` is not an executable file; name a program, or run `chmod +x` on it"
    return None


def _find_position(project: Project, process: str) -> Position:
    """Return where the Compose file names a process's program, or else its service."""
    service = project.spec.services.get(process)
    if service is None:
        return project.at("services", process.removesuffix("-before-deploy"), "x-manor", "before-deploy")
    return project.at("services", process, "entrypoint" if service.entrypoint else "command")
