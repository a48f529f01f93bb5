"""Warn about env files and secrets that a build would copy into an image, where they are not encrypted."""

from __future__ import annotations

import os
from pathlib import Path

from manor.compose.images import copies_file
from manor.compose.parser.model import Project
from manor.compose.parser.resolve import shown_path
from manor.compose.service import Service


def secret_files(project: Project) -> set[Path]:
    return {*project.env_files, *(Path(secret.file) for secret in project.spec.secrets.values() if secret.file)}


def check_secret_files(service: Service) -> None:
    build = service.spec.build
    if build is None:
        return
    context = Path(build.context)
    for file in sorted({*secret_files(service.project), context / ".env"}):
        name = _name_below(context, file)
        if name and copies_file(build, name):
            remedy = f"list it in {shown_path(context / '.dockerignore')}"
            service.warn(("build",), f"the Dockerfile copies {name} into the image, unencrypted; {remedy}")


def _name_below(directory: Path, file: Path) -> str | None:
    """Return where the file's content is in the directory. A build copies a symlink, not what it points to."""
    real = Path(os.path.realpath(file))
    top = Path(os.path.realpath(directory))
    return str(real.relative_to(top)) if os.path.isfile(real) and real.is_relative_to(top) else None
