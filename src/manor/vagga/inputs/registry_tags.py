"""Ask a registry which image a tag stands for, without pulling it."""

from __future__ import annotations

import contextlib
import hashlib
import shutil
import time
from pathlib import Path
from typing import Final

import msgspec

from manor.vagga.errors import PreparationError
from manor.vagga.image_store.oci_layout import host_architecture
from manor.vagga.inputs.docker_engine import has_image
from manor.vagga.inputs.downloads import Fetcher, run_host, store_login
from manor.vagga.inputs.image_digests import PulledImage, find_pin
from manor.vagga.inputs.image_references import without_ignored_tag

RESPOND_WITHIN_S: Final = 30
FAILURE_KEPT_S: Final = 3600  # so that a registry that never responds does not delay each build


class _Platform(msgspec.Struct, frozen=True):
    os: str = ""
    architecture: str = ""


class _Descriptor(msgspec.Struct):
    digest: str
    platform: _Platform = _Platform()


class _Manifest(msgspec.Struct):
    """An image has `config`, and an index of several platforms has `manifests`."""

    config: _Descriptor | None = None
    manifests: list[_Descriptor] = []


def can_ask_registries() -> bool:
    return bool(shutil.which("skopeo") or shutil.which("docker"))


def resolve_tag(reference: str, architecture: str | None) -> PulledImage:
    """Look up a `docker://` reference with the user's logins. Raises PreparationError."""
    platform = _Platform("linux", architecture or host_architecture())
    try:
        text = _fetch_manifest(reference)
        digest = f"sha256:{hashlib.sha256(text.encode()).hexdigest()}"
        manifest = msgspec.json.decode(text, type=_Manifest)
        if matching := [entry.digest for entry in manifest.manifests if entry.platform == platform]:
            digest = matching[0]
            text = _fetch_manifest(f"{reference.partition('@')[0]}@{digest}")
            manifest = msgspec.json.decode(text, type=_Manifest)
    except msgspec.MsgspecError as error:
        raise PreparationError(f"the registry's response is not a manifest ({error})") from None
    if manifest.config is None:
        raise PreparationError(f"it has no image for linux/{platform.architecture}")
    return PulledImage(
        reference=reference, architecture=platform.architecture, id=manifest.config.digest, digest=digest
    )


def _fetch_manifest(reference: str) -> str:
    reference = without_ignored_tag(reference)
    if shutil.which("skopeo") is None:
        return run_host("docker", ["buildx", "imagetools", "inspect", "--raw", "--", reference.partition("//")[2]])
    with store_login(reference) as variables:
        return run_host("skopeo", [f"--command-timeout={RESPOND_WITHIN_S}s", "inspect", "--raw", reference], variables)


def pin_for_docker(fetcher: Fetcher, reference: str, architecture: str | None) -> PulledImage | None:
    """Resolve a base image before Docker would, so that the build can record it. It stays until a refresh.

    None for an image that Docker takes from its own store, or from a mirror that only the engine reaches.
    """
    if "@" in reference or (not fetcher.refresh_before and has_image(reference.partition("//")[2])):
        return None

    def resolve(to: Path) -> None:
        images = []
        with contextlib.suppress(PreparationError):
            images.append(resolve_tag(reference, architecture))
        to.write_bytes(msgspec.json.encode((time.time(), images)))

    entry = fetcher.kept(f"downloads/{hashlib.sha256(f'{reference} {architecture}'.encode()).hexdigest()}", resolve)
    with contextlib.suppress(msgspec.MsgspecError):
        asked_at, images = msgspec.json.decode(entry.read_bytes(), type=tuple[float, list[PulledImage]])
        if images or time.time() < asked_at + FAILURE_KEPT_S:
            return find_pin(images, reference, architecture)
    entry.unlink(missing_ok=True)
    return pin_for_docker(fetcher, reference, architecture)
