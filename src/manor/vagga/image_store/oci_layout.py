"""Images in the form of the OCI image layout: a directory of blobs named by their digests, and an index."""

from __future__ import annotations

import hashlib
import os
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import msgspec

from manor.vagga.errors import PreparationError
from manor.vagga.image_store.store import refuse_link

BLOBS: Final = "blobs/sha256"
LAYOUT: Final = ("blobs", "index.json", "oci-layout")  # all that lies at the top
MANIFEST: Final = "application/vnd.oci.image.manifest.v1+json"
INDEX: Final = "application/vnd.oci.image.index.v1+json"
PLAIN: Final = "application/vnd.oci.image.layer.v1.tar"
GZIPPED: Final = "application/vnd.oci.image.layer.v1.tar+gzip"
ARCHITECTURES: Final = {"x86_64": "amd64", "aarch64": "arm64", "armv7l": "arm", "i686": "386"}


@dataclass(frozen=True, slots=True)
class Layout:
    """What an image consists of: files with its layers, the lowest first, and `NAME=VALUE` entries."""

    layers: list[Path]
    environ: list[str]


def read_layout(place: Path) -> Layout:
    """The image in a layout that skopeo has written; PreparationError when there is none for this machine."""
    described = msgspec.json.decode((place / "index.json").read_bytes())["manifests"][0]
    manifest = _read(place, described)
    if manifest.get("mediaType") == INDEX or "manifests" in manifest:
        machine = ARCHITECTURES.get(os.uname().machine, os.uname().machine)
        fitting = [m for m in manifest["manifests"] if m.get("platform", {}).get("architecture") == machine]
        if not fitting:
            raise PreparationError(f"the image has no manifest for {machine}; choose another one")
        manifest = _read(place, fitting[0])
    config = _read(place, manifest["config"])
    return Layout(
        [_blob(place, layer) for layer in manifest["layers"]],
        (config.get("config") or {}).get("Env") or [],
    )


def add_blob(layout: Path, file: Path, media_type: str) -> dict[str, Any]:
    """Give a file in `blobs/` the name that it must have; its description."""
    with open(file, "rb") as content:
        digest = hashlib.file_digest(content, "sha256").hexdigest()
    size = file.stat().st_size
    os.replace(file, layout / BLOBS / digest)
    return {"mediaType": media_type, "digest": f"sha256:{digest}", "size": size}


def _read(place: Path, described: dict[str, Any]) -> dict[str, Any]:
    content: dict[str, Any] = msgspec.json.decode(_blob(place, described).read_bytes())
    return content


def _blob(place: Path, described: dict[str, Any]) -> Path:
    """A layout in the cache may have come with a cloned project, and then it may name anything."""
    name = described["digest"].removeprefix("sha256:")
    if not re.fullmatch("[0-9a-f]{64}", name):
        raise PreparationError(f"`{name}` in {place} is no digest; remove that layout, vagga fetches it again")
    for path in (place / "blobs", place / BLOBS, place / BLOBS / name):
        refuse_link(path)
    return path
