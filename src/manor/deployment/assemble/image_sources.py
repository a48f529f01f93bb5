"""Record in a release which image each service has in the Compose file, for the web UI and the next deployment."""

from __future__ import annotations

import os

from manor.compose.image_choice import KnownImages
from manor.compose.parser.model import Project
from manor.model.release import ImageSource, ReleaseSpec


def image_source(project: Project, process: str) -> ImageSource | None:
    """Return a service's `image` and `build`, or None for a `before-deploy` command.

    Paths are relative, so that every checkout makes the same release.
    """
    service = project.spec.services.get(process)
    if service is None:
        return None
    context = None if service.build is None else os.path.relpath(service.build.context, project.directory)
    return ImageSource(image=str(service.image) or None, build=context)


def known_images(release: ReleaseSpec) -> KnownImages:
    """Return which services a release has built, and which it has pulled.

    A release without these records has built whatever had a `build`.
    """
    built = set()
    pulled = set()
    for name, record in release.services.items():
        source = record.source or ImageSource()
        if source.image and source.build is None:
            pulled.add(name)
        else:
            built.add(name)
    return KnownImages(built=built, pulled=pulled)
