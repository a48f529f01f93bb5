"""The names of images, with skopeo's transports."""

from __future__ import annotations

import re
from typing import Final

IMAGE_TRANSPORTS: Final = ("docker://", "oci:", "oci-archive:", "docker-archive:")


def image_reference(name: str) -> str:
    """The reference for an image as a Dockerfile names it."""
    return name if name.startswith(IMAGE_TRANSPORTS) else f"docker://{name}"


def short_name(name: str) -> str:
    """An image's name without what Docker assumes, so that two spellings of it are equal."""
    return re.sub(r"^((index\.)?docker\.io/)?(library/)?|:latest$", "", name)


def without_ignored_tag(reference: str) -> str:
    """Drop the tag of a `docker://` reference that has a digest: skopeo refuses both, and Docker ignores the tag."""
    name, at, digest = reference.partition("@")
    registry, _, last = name.rpartition("/")
    return f"{registry}/{last.partition(':')[0]}@{digest}" if at else reference


def image_problem(reference: str) -> str | None:
    """Return what is wrong with an image reference, if anything."""
    if not reference.startswith(IMAGE_TRANSPORTS):
        return f"`{reference}` has no transport; write `docker://{reference}`"
    if not reference.startswith("docker:") and re.search(r":/|\.\.", reference):
        return f"`{reference}` is outside of the project; use a relative path inside it"
    return None
