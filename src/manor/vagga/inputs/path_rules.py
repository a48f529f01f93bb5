"""Validate and normalise the paths in vagga.yaml."""

from __future__ import annotations

import os
from typing import Annotated, Final

from manor.config.units import Check

WORK: Final = "/work"


def _inside(value: str) -> str | None:
    if not value.startswith("/"):
        return f"the path `{value}` is relative; write it from the root of the container, beginning with `/`"
    if ".." in value.split("/"):
        return f"the path `{value}` contains `..`; write the resolved path"
    if "\0" in value:
        return "the path contains a NUL character; remove it"
    return None


def _in_project(value: str) -> str | None:
    if value.startswith("/"):
        return f"the path `{value}` is absolute; write it relative to the project"
    if ".." in value.split("/"):
        return f"the path `{value}` contains `..`; name a file of the project"
    if not value or "\0" in value:
        return "the path is empty; name a file of the project"
    return None


InsidePath = Annotated[str, Check(_inside)]
"""Absolute, as a process in the container sees it, without `..`."""
ProjectPath = Annotated[str, Check(_in_project)]
"""Relative to the project, without `..`."""


def below_work(path: str) -> str | None:
    """The project-relative form of a path in /work (`.` for /work itself), else None."""
    words = [word for word in path.split("/") if word and word != "."]
    return ("/".join(words[1:]) or ".") if words[:1] == ["work"] else None


def project_relative(path: str, directory: str = "") -> str | None:
    """Resolve a path as a program in that directory of the project would; None if it leads out of /work."""
    return None if "\0" in path else below_work(os.path.normpath(os.path.join(WORK, directory, path)))


def normal(path: str) -> str:
    """An absolute path without double slashes, `.` and a slash at its end."""
    return "/" + "/".join(word for word in path.split("/") if word and word != ".")
