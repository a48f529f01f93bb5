"""Which image a registry's tag stood for when it was pulled.

Layers and images list theirs in `pulled.json`, which is no part of their identity. Given to a step as `pins`, such a
record selects that image again, wherever the tag points by then.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from pathlib import Path
from typing import Annotated, Final

import msgspec

from manor.config.units import Pattern
from manor.host.kernel.files import write_whole

PULLED_FILE: Final = "pulled.json"
DIGEST_FILE: Final = "registry-digest"  # in an image whose manifest is not the registry's

_Digest = Annotated[str, Pattern("sha256:[0-9a-f]{64}", "write `sha256:` and 64 hex digits")]


class PulledImage(msgspec.Struct, frozen=True, order=True, kw_only=True):
    """`id` is the digest of the image's config, which all builders agree on. A registry serves it as `digest`."""

    reference: str
    architecture: str
    id: _Digest
    digest: _Digest

    @property
    def key(self) -> tuple[str, str]:
        return self.reference, self.architecture

    @property
    def name(self) -> str:
        return self.reference.removeprefix("docker://")


def _or_this_machine(architecture: str | None) -> str:
    from manor.vagga.image_store.platforms import host_architecture  # an unchanged deployment does without the store

    return architecture or host_architecture()


def find_pin(pins: Iterable[PulledImage], reference: str, architecture: str | None) -> PulledImage | None:
    return next((pin for pin in pins if pin.key == (reference, _or_this_machine(architecture))), None)


def image_id(directory: Path) -> str | None:
    """The id of an image in the download cache. None if it is missing or malformed."""
    try:
        return str(msgspec.json.decode((directory / "manifest.json").read_bytes())["config"]["digest"])
    except (OSError, msgspec.MsgspecError, LookupError, TypeError):
        return None


def describe_pull(directory: Path, reference: str, architecture: str | None) -> PulledImage | None:
    """Describe an image in the download cache. None unless it came from a registry by its tag."""
    if not reference.startswith("docker://") or "@" in reference or (id := image_id(directory)) is None:
        return None
    if (directory / "version").exists():  # skopeo's mark; it stores the manifest unchanged
        digest = f"sha256:{hashlib.sha256((directory / 'manifest.json').read_bytes()).hexdigest()}"
    elif (directory / DIGEST_FILE).is_file() and not (directory / DIGEST_FILE).is_symlink():
        digest = (directory / DIGEST_FILE).read_text()
    else:
        return None
    return PulledImage(reference=reference, architecture=_or_this_machine(architecture), id=id, digest=digest)


def read_pulled(directory: Path) -> list[PulledImage]:
    """The records of a layer or image. One stored by 1.0.0 or earlier may have none."""
    try:
        return msgspec.json.decode((directory / PULLED_FILE).read_bytes(), type=list[PulledImage])
    except (OSError, msgspec.MsgspecError):
        return []


def add_pulled(directory: Path, images: Iterable[PulledImage]) -> None:
    """Records of other tags stay, because builds with an equal result share the directory."""
    if added := {image.key: image for image in images}:
        merged = {image.key: image for image in read_pulled(directory)} | added
        write_whole(directory / PULLED_FILE, msgspec.json.encode(sorted(merged.values())))
