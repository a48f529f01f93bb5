"""Read and write images on disk, in the OCI image layout and in skopeo's `dir:` format."""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import msgspec

from manor.vagga.errors import PreparationError
from manor.vagga.image_store.platforms import Platform, best_match, host_architecture, without_variant
from manor.vagga.image_store.runtime_config import RuntimeConfig
from manor.vagga.image_store.store import refuse_link

BLOBS: Final = "blobs/sha256"
LAYOUT: Final = ("blobs", "index.json", "oci-layout")  # the top-level entries
MANIFEST: Final = "application/vnd.oci.image.manifest.v1+json"
INDEX: Final = "application/vnd.oci.image.index.v1+json"
PLAIN: Final = "application/vnd.oci.image.layer.v1.tar"
GZIPPED: Final = "application/vnd.oci.image.layer.v1.tar+gzip"
_DIFF_ID: Final = "vagga.diff-id"  # the annotation of a layer from `substitute_layers`
_GZIP_MAGIC: Final = b"\x1f\x8b"
_EPOCH: Final = "1970-01-01T00:00:00Z"


@dataclass(frozen=True, slots=True)
class Layout:
    """An image on disk: its layer files (lowest first), its `NAME=VALUE` environment and its whole runtime config.

    Attributes:
        diff_ids: for each layer from `substitute_layers`, the digest of the uncompressed archive that it replaces.
    """

    layers: list[Path]
    environ: list[str]
    config: RuntimeConfig = field(default_factory=RuntimeConfig)
    diff_ids: dict[Path, str] = field(default_factory=dict)


def _is_oci_layout(place: Path) -> bool:
    """Tell an OCI layout from skopeo's flat `dir:` format."""
    return (place / "index.json").exists()


def read_layout(place: Path, architecture: str | None = None) -> Layout:
    """Read an image that skopeo wrote. PreparationError if it is malformed or for another architecture."""
    wanted = without_variant(architecture or host_architecture())
    try:
        manifest = _read_manifest(place, wanted)
        document = _read(place, manifest["config"])
        config = msgspec.convert(document.get("config") or {}, RuntimeConfig)
        layers = [_blob(place, layer) for layer in manifest["layers"] or ()]
        annotations = (layer.get("annotations") or {} for layer in manifest["layers"] or ())
        diff_ids = {file: found[_DIFF_ID] for file, found in zip(layers, annotations, strict=True) if _DIFF_ID in found}
    except (msgspec.MsgspecError, LookupError, TypeError, AttributeError) as error:
        raise PreparationError(f"the image's manifest or config is malformed ({error}); rebuild the image") from None
    system, found = document.get("os") or "linux", document.get("architecture") or wanted
    if best_match([Platform(str(system), str(found))], wanted) is None:
        raise PreparationError(
            f"the image is for {system}/{found}, not linux/{wanted}; use one built for {wanted}, or set `architecture`"
        )
    return Layout(layers, config.env or [], config, diff_ids)


def gzipped_layers(place: Path) -> dict[str, Path]:
    """Return the gzipped layers of an image in the `dir:` format, by the digests of their uncompressed archives."""
    manifest = _read_manifest(place, host_architecture())
    diff_ids = (_read(place, manifest["config"]).get("rootfs") or {}).get("diff_ids") or ()
    layers = {}
    for diff_id, described in zip(diff_ids, manifest["layers"] or (), strict=False):
        layer = _blob(place, described)
        with open(layer, "rb") as file:
            if file.read(len(_GZIP_MAGIC)) == _GZIP_MAGIC and diff_id != described["digest"]:
                layers[_blob(place, {"digest": str(diff_id)}).name] = layer
    return layers


def substitute_layers(place: Path, gzipped: Mapping[str, Path]) -> None:
    """Replace the uncompressed layers of an image in the `dir:` format with hard links to `gzipped_layers`."""
    manifest = _read_manifest(place, host_architecture())
    for described in manifest["layers"] or ():
        plain = _blob(place, described)
        substitute = gzipped.get(plain.name)
        if substitute is None:
            continue
        described |= {
            "mediaType": GZIPPED,
            "digest": f"sha256:{substitute.name}",
            "size": substitute.stat().st_size,
            "annotations": {_DIFF_ID: plain.name},
        }
        if plain.exists():  # an image may repeat a layer
            plain.unlink()
            os.link(substitute, place / substitute.name)
    (place / "manifest.json").write_bytes(msgspec.json.encode(manifest))


def link_for_buildah(
    place: Path, architecture: str | None, to: Path, args: Mapping[str, str] = {}, rebuild: str = ""
) -> None:
    """Hard-link an image into a new `dir:` directory, without its volumes, whose changes older buildah discards.

    A history is optional in OCI, but buildah fails without one. Its cache tells images with the same layers apart only
    by their history, so that gets a digest of the config, of `rebuild`, and of the `args` that its ONBUILD names.
    """
    layers = read_layout(place, architecture).layers
    manifest = _read_manifest(place, architecture or host_architecture())
    document = _read(place, manifest["config"])
    config = document.get("config") or {}
    config.pop("Volumes", None)
    document.pop("variant", None)  # it has been chosen, and buildah would insist on an equal one
    if sum(not entry.get("empty_layer") for entry in document.get("history") or ()) != len(layers):
        document["history"] = [{"created": _EPOCH}] * len(layers)
    trigger_words = re.findall(r"\w+", str(config.get("OnBuild") or ""))
    inputs = [config, document.get("architecture"), [args.get(word) for word in trigger_words], rebuild]
    digest = hashlib.sha256(msgspec.json.encode(inputs, order="sorted")).hexdigest()
    key_entry = {"created": _EPOCH, "created_by": f"vagga {digest}", "empty_layer": True}
    document["history"] = [*(document.get("history") or ()), key_entry]
    link_image(place, architecture, msgspec.json.encode(document), to)


def read_triggers(place: Path) -> list[str]:
    """Return the ONBUILD instructions of an image in the `dir:` format."""
    document = _read(place, _read_manifest(place, host_architecture())["config"])
    return list(map(str, (document.get("config") or {}).get("OnBuild") or ()))


def has_triggers(place: Path) -> bool:
    return bool(read_triggers(place))


def link_image(place: Path, architecture: str | None, config: bytes | None, to: Path) -> None:
    """Hard-link an image's layers into a new `dir:` directory, with another config if one is given."""
    layers = read_layout(place, architecture).layers
    manifest = _read_manifest(place, architecture or host_architecture())
    config = config or _blob(place, manifest["config"]).read_bytes()
    digest = hashlib.sha256(config).hexdigest()
    manifest["config"] |= {"digest": f"sha256:{digest}", "size": len(config)}
    to.mkdir()
    (to / digest).write_bytes(config)
    (to / "manifest.json").write_bytes(msgspec.json.encode(manifest))
    for layer in set(layers):
        os.link(layer, to / layer.name)


def link_as_layout(place: Path, to: Path) -> str:
    """Hard-link an image in the `dir:` format into a new OCI layout, and return the digest of its manifest."""
    (to / BLOBS).mkdir(parents=True)
    for blob in place.iterdir():
        os.link(blob, to / BLOBS / blob.name)
    media_type = msgspec.json.decode((place / "manifest.json").read_bytes()).get("mediaType", MANIFEST)
    manifest = add_blob(to, to / BLOBS / "manifest.json", media_type)
    (to / "index.json").write_bytes(msgspec.json.encode({"schemaVersion": 2, "manifests": [manifest]}))
    (to / "oci-layout").write_bytes(msgspec.json.encode({"imageLayoutVersion": "1.0.0"}))
    return str(manifest["digest"])


def _read_manifest(place: Path, wanted: str) -> dict[str, Any]:
    top = place / ("index.json" if _is_oci_layout(place) else "manifest.json")
    refuse_link(top)
    manifest: dict[str, Any] = msgspec.json.decode(top.read_bytes())
    for _ in range(2):  # a layout's index may point to a multi-platform index
        if entries := manifest.get("manifests"):
            platforms = [msgspec.convert(entry.get("platform", {}), Platform) for entry in entries]
            manifest = _read(place, entries[best_match(platforms, wanted) or 0])
    return manifest


def add_blob(layout: Path, file: Path, media_type: str) -> dict[str, Any]:
    """Rename a file in `blobs/` to its digest, and return its descriptor."""
    with open(file, "rb") as content:
        digest = hashlib.file_digest(content, "sha256").hexdigest()
    size = file.stat().st_size
    os.replace(file, layout / BLOBS / digest)
    return {"mediaType": media_type, "digest": f"sha256:{digest}", "size": size}


def _read(place: Path, described: dict[str, Any]) -> dict[str, Any]:
    content: dict[str, Any] = msgspec.json.decode(_blob(place, described).read_bytes())
    return content


def _blob(place: Path, described: dict[str, Any]) -> Path:
    """Return a blob's path. It is validated, because the cache may come from an untrusted project."""
    name = described["digest"].removeprefix("sha256:")
    if not re.fullmatch("[0-9a-f]{64}", name):
        raise PreparationError(f"`{name}` in {place} is not a digest; remove that layout, vagga fetches it again")
    directory = place / BLOBS if _is_oci_layout(place) else place
    for path in (place / "blobs", directory, directory / name):
        refuse_link(path)
    return path
