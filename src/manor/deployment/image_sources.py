"""Record in a release which image each service has in the Compose file, for the web UI and the next deployment."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

import msgspec

from manor.compose.image_choice import KnownImages
from manor.compose.parser.model import Project
from manor.verwalter.projects.compose import SOURCE_KEY, ImageSource


def record_image_sources(release: dict[str, Any], project: Project) -> None:
    """Paths are relative, so that every checkout makes the same release."""
    for name, process in (release["daemons"] | release["commands"]).items():
        if (service := project.spec.services.get(name)) is not None:
            context = None if service.build is None else os.path.relpath(service.build.context, project.directory)
            process[SOURCE_KEY] = msgspec.to_builtins(ImageSource(image=str(service.image) or None, build=context))


def known_images(release: Mapping[str, Any]) -> KnownImages:
    """A release without these records has built whatever had a `build`."""
    built, pulled = set(), set()
    for name, process in ((release.get("daemons") or {}) | (release.get("commands") or {})).items():
        source = msgspec.convert((process or {}).get(SOURCE_KEY, {}), ImageSource)
        if source.image and source.build is None:
            pulled.add(name)
        else:
            built.add(name)
    return KnownImages(built=built, pulled=pulled)
