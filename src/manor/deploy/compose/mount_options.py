"""Read `files` and `data` in the top-level `x-manor`, which say what mounted paths are."""

from __future__ import annotations

import os
from pathlib import Path

from manor.deploy.compose.parser.model import Diagnostics, Project
from manor.model.project_section import DATA, FILES


def declared_kinds(project: Project, root: Path, diagnostics: Diagnostics) -> dict[Path, str]:
    """Return FILES or DATA for each path that is listed. `root` is the directory whose files can be shipped."""
    extension = project.data.get("x-manor")
    kinds: dict[Path, str] = {}
    if not isinstance(extension, dict):
        return kinds
    for kind in (FILES, DATA):
        listed = extension.get(kind) or []
        if not isinstance(listed, list) or not all(isinstance(text, str) and text for text in listed):
            diagnostics.error(project.at("x-manor", kind), f"not a list of paths; write `{kind}: [./directory]`")
            continue
        for index, text in enumerate(listed):
            path = _resolve(project, text)
            problem = _problem(project, root, path, kind)
            if problem is None and kinds.setdefault(path, kind) != kind:
                problem = "is in both `files` and `data`; remove one of them"
            if problem is not None:
                diagnostics.error(project.at("x-manor", kind, index), f"`{text}` {problem}")
    return kinds


def _problem(project: Project, root: Path, path: Path, kind: str) -> str | None:
    services = (*project.data["services"].values(), *project.inactive.values())
    binds = [mount for service in services for mount in service.get("volumes") or () if mount.get("type") == "bind"]
    if not any(_resolve(project, mount.get("source", "")) == path for mount in binds):
        return "is not a path that a service mounts; write the part before the colon in `volumes`, or remove it"
    if kind == FILES and not path.is_relative_to(root):
        return "is outside the project, so it cannot come with the release; move it into the project"
    if kind == DATA and os.path.isfile(path):
        return "is a file, and only a directory can be data; mount its directory, and list that"
    return None


def _resolve(project: Project, text: str) -> Path:
    return Path(os.path.normpath(project.directory / os.path.expanduser(text)))
