"""Identify an image by what it was built from, which unlike its content is the same in every checkout."""

from __future__ import annotations

import hashlib

import msgspec

from manor.deploy.deployment.release import BuiltRelease
from manor.model.release import ServiceRecord


class _ImageMeta(msgspec.Struct):
    """The part of vagga's `ImageMeta` that matters here. An image from an older build cache may have none."""

    source_digest: str = ""
    base_source_digest: str = ""


def digest_inputs(release: BuiltRelease, record: ServiceRecord, *, base_only: bool = False) -> str:
    """Return a digest of the inputs of a service's image; with `base_only`, without its mounted files and configs.

    It is empty if an input is unknown, as is a base image that only the local Docker engine has.
    """
    root = release.root_of(record.image)
    if root is None or any(base.startswith("docker://") for base in record.untracked_bases or ()):
        return ""
    try:
        meta = msgspec.json.decode((root.parent / "meta.json").read_bytes(), type=_ImageMeta)
    except FileNotFoundError:
        return ""
    sources = meta.base_source_digest if base_only else meta.source_digest
    return sources and hashlib.sha256(msgspec.json.encode([sources, record.image_digests])).hexdigest()[:32]
