"""Warn about env files and secrets that a build would copy into an image, where they are not encrypted."""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from manor.config.errors import ManorError
from manor.deploy.compose.images import copies_file, read_build
from manor.deploy.compose.parser.model import Project
from manor.deploy.compose.parser.resolve import shown_path
from manor.deploy.compose.service import Service
from manor.deploy.compose.spec import Build

KEY_NAME: Final = re.compile(r"\.(key|pem)$")
SECRET_NAME: Final = re.compile(rf"(^|\.)env($|\.)|{KEY_NAME.pattern}")


def secret_files(project: Project) -> set[Path]:
    return {*project.env_files, *(Path(secret.file) for secret in project.spec.secrets.values() if secret.file)}


def private_files(project: Project) -> frozenset[Path]:
    """Return the files that a build context may have, but that count as secrets."""
    builds = (service.build or service.unused_build for service in project.spec.services.values())
    directories = {project.directory, *(Path(build.context) for build in builds if build)}
    return frozenset({*secret_files(project), *(directory / ".env" for directory in directories)})


def check_secret_files(service: Service) -> None:
    build = service.spec.build
    if build is None:
        return
    for name in _names_in_context(service.project, build):
        if copies_file(build, name):
            service.warn(("build",), f"the Dockerfile copies {name} into the image, unencrypted; {_remedy(build)}")


def check_built_image(project: Project, build: Build, indexes: Sequence[Path]) -> Iterator[str]:
    """Yield a warning for each further file whose content is in one of the image's `files` indexes, as after a RUN."""
    for name in _names_in_context(project, build):
        with contextlib.suppress(OSError, ManorError):
            content = Path(build.context, name).read_bytes()
            if not content or copies_file(build, name) or not read_build(build)[1].takes(name, is_directory=False):
                continue
            digest = hashlib.sha256(content).hexdigest().encode()
            if any(digest in index.read_bytes() for index in indexes):
                yield f"the image has a copy of {name}, unencrypted; delete it in the Dockerfile, or {_remedy(build)}"


def _remedy(build: Build) -> str:
    return f"list it in {shown_path(Path(build.context, '.dockerignore'))}"


def _names_in_context(project: Project, build: Build) -> list[str]:
    context = Path(build.context)
    names = (_name_below(context, file) for file in sorted({*secret_files(project), context / ".env"}))
    return list(filter(None, names))


def _name_below(directory: Path, file: Path) -> str | None:
    """Return where the file's content is in the directory. A build copies a symlink, not what it points to."""
    real = Path(os.path.realpath(file))
    top = Path(os.path.realpath(directory))
    return str(real.relative_to(top)) if os.path.isfile(real) and real.is_relative_to(top) else None
