"""Read from a release which of its images were built, and which were pulled."""

from __future__ import annotations

from manor.deploy.compose.image_choice import KnownImages
from manor.model.release import ImageSource, ReleaseSpec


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
