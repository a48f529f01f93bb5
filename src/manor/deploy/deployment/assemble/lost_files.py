"""Notice a deployment that leaves out a Compose file of the last release, as after a forgotten `-f`."""

from __future__ import annotations

import os
import shlex
from pathlib import Path

from manor.config.errors import visible
from manor.deploy.compose.parser.model import Project
from manor.deploy.compose.parser.resolve import shown_path
from manor.model.origin import Origin


def compose_files(project: Project) -> list[str]:
    """Return the project's Compose files in order, as its release records them."""
    merged = (os.path.relpath(file, project.directory) for file in project.merged_files)
    return list(map(visible, [Path(project.file).name, *merged]))


def find_lost_files(last: Origin | None, project: Project) -> list[str]:
    """Return a hazard if a file of the last release is left out, or the files override each other in another order.

    A file is not left out if another one takes its place, and it is gone from the project or has never been in it:
    it was renamed, or is a pipeline's temporary file.
    """
    if last is None or last.compose_file is None:
        return []
    before = [last.compose_file, *last.merged_files]
    now = compose_files(project)
    lost = [file for file in before if file not in now]
    if len(now) >= len(before):
        lost = [file for file in lost if not file.startswith("../") and os.path.exists(project.directory / file)]
    if lost:
        problem = f"the last deployment read {', '.join(lost)}, and this one would drop those settings"
    elif [file for file in before if file in now] != [file for file in now if file in before]:
        problem = "the last deployment merged the Compose files in another order, so other settings would win"
    else:
        return []
    paths = [Path(os.path.normpath(project.directory / file)) for file in before]
    remedy = f"deploy with `{shlex.join(word for path in paths for word in ('-f', shown_path(path)))}`"
    if missing := [shown_path(path) for path in paths if not os.path.exists(path)]:
        remedy = f"bring back {', '.join(missing)}, and {remedy}"
    return [f"{problem}; {remedy}"]
