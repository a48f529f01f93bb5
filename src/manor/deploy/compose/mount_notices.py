"""Describe the mounted paths that a deployment takes for files. Each guess is printed until a release records it."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path

from manor.config.errors import visible
from manor.deploy.compose.bind_sources import BindSources, Kind, Source
from manor.deploy.compose.parser.model import Project
from manor.deploy.compose.parser.resolve import shown_path
from manor.model.project_section import DATA


def setting_for(kind: str, source: Source) -> str:
    """Return the line that declares a path as files or data, for a message."""
    return setting_for_path(kind, source.key)


def setting_for_path(kind: str, path: str) -> str:
    if not re.match(r"[/~]|\.\.?(/|$)", path):
        path = f"./{path}"
    if not re.fullmatch(r"[\w./~-]+", path):
        path = json.dumps(path.replace("$", "$$"), ensure_ascii=False)
    return f"`x-manor: {{ {kind}: [{path}] }}`"


def describe_guesses(project: Project, sources: BindSources) -> Iterator[str]:
    """Yield a line for each new writable path, one for all new read-only ones, and one for the encrypted ones."""
    owners = dict.fromkeys(sources.owner(sources[Path(mount.source)]) for _, mount in sources.mounts)
    guessed = [source for source in owners if sources.is_guessed(source) and source.path.exists()]
    for source in guessed:
        if source.kind is Kind.SHIPPED:
            yield visible(f"{project.name}: {_describe_writable(source)}")
    for kind, fate in (
        (Kind.CONTENT, "files that come with each release, unencrypted (`secrets` encrypts a file)"),
        (Kind.SECRET, "files that come with each release, encrypted because of their names"),
    ):
        paths = [shown_path(source.path) for source in guessed if source.kind is kind]
        if paths:
            yield visible(f"{project.name}: {fate}: {', '.join(paths)}")


def _describe_writable(source: Source) -> str:
    text = (
        f"{shown_path(source.path)} is copied from here with each release, unencrypted. Its services run on one"
        f" node, where the first write creates the volume `{source.volume}`; `:ro` prevents that"
    )
    return text if source.is_file else f"{text}. If it holds data, write {setting_for(DATA, source)}"
