"""Record in a release which image each service has in the Compose file, for the web UI."""

from __future__ import annotations

import os
from typing import Any

import msgspec

from manor.compose.parser.model import Project
from manor.verwalter.projects.compose import SOURCE_KEY, ImageSource


def record_image_sources(release: dict[str, Any], project: Project) -> None:
    """Paths are relative, so that every checkout makes the same release."""
    for name, process in (release["daemons"] | release["commands"]).items():
        if (service := project.spec.services.get(name)) is not None:
            context = None if service.build is None else os.path.relpath(service.build.context, project.directory)
            process[SOURCE_KEY] = msgspec.to_builtins(ImageSource(image=str(service.image) or None, build=context))
