"""`!Image`: import a published OCI or Docker image with its owners, modes and runtime config."""

from __future__ import annotations

import itertools
import os
import tarfile
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Final

import msgspec

from manor.config.units import Pattern
from manor.host.kernel.file_systems import sync_file_system
from manor.host.kernel.holes import sha256_of
from manor.vagga.errors import PreparationError, warn
from manor.vagga.image_store.oci_layout import Layout, read_layout
from manor.vagga.inputs import archives
from manor.vagga.inputs.downloads import Fetcher, image_cache_inputs
from manor.vagga.inputs.file_digests import ProjectFiles
from manor.vagga.inputs.image_digests import PulledImage, describe_pull, find_pin
from manor.vagga.inputs.image_references import image_problem
from manor.vagga.inputs.layer_split import split_layer
from manor.vagga.steps.image_config import IMAGE_CONFIG, has_own_image_config, lithos_config
from manor.vagga.steps.step import Action, CacheInputs, Divisible, Parts, Problems, Step

if TYPE_CHECKING:
    from manor.vagga.steps.build_root import BuildRoot

IMPORT_FORMAT: Final = 2  # part of the cache key; increment when the same image unpacks differently
PARTS_MAX: Final = 16  # an overlay takes a limited number of layers, so the lowest ones share a part
SPLIT_LAYERS_MAX: Final = 10  # of the topmost ones, which may each become two
EARLY_FLUSH_BYTES_MIN: Final = 64 << 20
_DIRECTORIES_BYTES_MAX: Final = 64 << 10  # a larger layer is taken to have files
TEMPORARY: Final = ("/tmp", "/var/tmp")
EXPORT_LABELS: Final = frozenset({"name", "version", "identity"})  # those of `vagga _pack_image`

Architecture = Annotated[str, Pattern("[a-z0-9]+", "write an architecture such as `amd64` or `arm64`")]


class Image(Step, frozen=True):
    """An image from a registry, an OCI layout or an archive, fetched with skopeo."""

    content: ClassVar[str] = "reference"
    content_or_mapping: ClassVar[bool] = True
    remote: ClassVar[bool] = True
    may_write_project: ClassVar[bool] = False

    reference: str
    architecture: Architecture | None = None
    lithos_config: bool = True
    pins: tuple[PulledImage, ...] = ()

    def __problems__(self) -> Problems:
        if problem := image_problem(self.reference):
            yield (), problem

    @property
    def activity(self) -> str:
        return f"pulling {self.reference.removeprefix('docker://')}"

    def counts(self, files: ProjectFiles) -> CacheInputs:
        inputs = {
            **image_cache_inputs(self.reference, files),
            "architecture": self.architecture,
            "format": IMPORT_FORMAT,
        }
        if self.pins:
            inputs["pins"] = " ".join(pin.id for pin in self.pins)
        return inputs if self.lithos_config else inputs | {"lithos_config": False}

    def fetch(self, fetcher: Fetcher) -> Any:
        return str(fetch_image(fetcher, self.reference, self.architecture, self.pins))

    def build(self, guest: BuildRoot) -> None:
        directory = Path(guest.fetch())
        note_pull(guest, directory, self.reference, self.architecture, self.pins)
        import_image(guest, directory, self.architecture, for_lithos=self.lithos_config)


def fetch_image(fetcher: Fetcher, reference: str, architecture: str | None, pins: Iterable[PulledImage]) -> Path:
    pin = find_pin(pins, reference, architecture)
    return fetcher.image(reference, architecture) if pin is None else fetcher.pinned_image(pin, architecture)


def note_pull(
    guest: BuildRoot, directory: Path, reference: str, architecture: str | None, pins: Iterable[PulledImage]
) -> None:
    """Record the result of `fetch_image` with the step's layer."""
    if pulled := find_pin(pins, reference, architecture) or describe_pull(directory, reference, architecture):
        guest.pulled.append(pulled)


def import_image(guest: BuildRoot, directory: Path, architecture: str | None, *, for_lithos: bool = True) -> None:
    """Apply an image's layers to the root, and record its config for lithos, later steps and commands."""
    layout = read_layout(directory, architecture)
    unpack_layers(layout, range(len(layout.layers)), guest)
    record_config(layout, architecture, guest, for_lithos=for_lithos)


def split_import(directory: Path, architecture: str | None, *, for_lithos: bool = True) -> Parts:
    """Return the work of `import_image` in parts, so that a rebuilt image only costs the layers that have changed."""
    layout = read_layout(directory, architecture)
    count, parts = len(layout.layers), list[tuple[CacheInputs, Action]]()
    for start, end in itertools.pairwise([0, *range(1, count)[1 - PARTS_MAX :], count]):
        digests = [layout.diff_ids.get(layer, layer.name) for layer in layout.layers[start:end]]
        inputs = {"format": IMPORT_FORMAT, "start": start, "layers": digests}
        if max(count - SPLIT_LAYERS_MAX, 0) <= start < end:
            parts.append((inputs, Divisible(partial(_split_layer, layout, start))))
        else:
            parts.append((inputs, partial(unpack_layers, layout, range(start, end))))
    return parts, partial(record_config, layout, architecture, for_lithos=for_lithos)


def _split_layer(layout: Layout, index: int) -> Parts:
    """Return a layer's parts. It is verified on another core meanwhile, before anything is unpacked or reused.

    Committing the image waits for all that the builder has written, so for a large layer that flush starts here.
    """
    layer = layout.layers[index]
    with ThreadPoolExecutor() as pool:
        tasks = [pool.submit(_verify_layer, layout, index)]
        if layer.stat().st_size >= EARLY_FLUSH_BYTES_MIN:
            tasks.append(pool.submit(sync_file_system, layer.parent))
        split = split_layer(layer, is_gzipped=layer in layout.diff_ids)
    for task in tasks:
        task.result()
    if split is None:
        return [], partial(_unpack_whole, layout, index)
    inputs = {"format": IMPORT_FORMAT, "dependencies": split.digest}
    return [(inputs, partial(_unpack_members, layer, split.dependencies))], partial(_unpack_members, layer, split.rest)


def _unpack_whole(layout: Layout, index: int, guest: BuildRoot) -> None:
    """Mere directories, as of WORKDIR, have the time of their build. That must not give each build another image."""
    layer, epoch = layout.layers[index], guest.state.epoch_or_default
    _unpack_verified(layout, range(index, index + 1), guest)
    members = archives.list_members(layer) if layer.stat().st_size <= _DIRECTORIES_BYTES_MAX else None
    if members is not None and all(member.isdir() for member in members):
        guest.state.epoch = epoch


def _unpack_members(layer: Path, members: list[tarfile.TarInfo], guest: BuildRoot) -> None:
    newest = archives.unpack(layer, guest.root, keep_owners=True, whiteouts=True, only=members)
    guest.state.epoch = max(guest.state.epoch or 0, newest)


def unpack_layers(layout: Layout, indexes: range, guest: BuildRoot) -> None:
    """Verify layers against their digests, and apply them to the root."""
    for index in indexes:
        _verify_layer(layout, index)
    _unpack_verified(layout, indexes, guest)


def _verify_layer(layout: Layout, index: int) -> None:
    layer = layout.layers[index]
    if layer in layout.diff_ids:
        is_intact = archives.sha256_of_gunzipped(layer) == layout.diff_ids[layer]
    else:
        with open(layer, "rb") as file:
            is_intact = sha256_of(file.fileno()) == layer.name
    if not is_intact:
        raise _corrupt_layer(layout, index, "the cached copy does not match its digest")


def _unpack_verified(layout: Layout, indexes: range, guest: BuildRoot) -> None:
    newest = guest.state.epoch_or_default if indexes.start else 0
    for index in indexes:
        try:
            newest = max(newest, archives.unpack(layout.layers[index], guest.root, keep_owners=True, whiteouts=True))
        except archives.CorruptArchive as error:
            raise _corrupt_layer(layout, index, error.cause) from None
    guest.state.epoch = newest


def _corrupt_layer(layout: Layout, index: int, cause: str) -> PreparationError:
    return PreparationError(
        f"layer {index + 1} of {len(layout.layers)} (sha256:{layout.layers[index].name[:12]}) is corrupt: {cause};"
        " fetch it again with `vagga _build --refresh`, or rebuild the image"
    )


def record_config(layout: Layout, architecture: str | None, guest: BuildRoot, *, for_lithos: bool = True) -> None:
    config = layout.config
    if not os.path.lexists(guest.root / "tmp"):
        guest.make_directory("/tmp")
        (guest.root / "tmp").chmod(0o1777)
    guest.state.environ |= config.variables
    guest.state.tools["image"] = msgspec.to_builtins(config)
    guest.state.tools["image-platform"] = {"architecture": architecture}
    guest.state.tools["image-temporary"] = {path: guest.list_directory(path) for path in TEMPORARY}
    is_own_export = not config.command() and set(config.labels or ()) == EXPORT_LABELS  # it comes back unchanged
    if for_lithos and not is_own_export:
        try:
            text = lithos_config(guest.root, config)
            if not os.path.lexists(guest.root / "config"):
                guest.state.tools["image-config"] = {"text": text}
            elif not has_own_image_config(guest.root):
                guest.write(IMAGE_CONFIG, text.encode())
        except (PreparationError, NotADirectoryError, FileExistsError) as error:  # the files are still usable as a base
            warn(f"{IMAGE_CONFIG} is not written: {error}")


def write_pending_config(guest: BuildRoot) -> None:
    """Write the config at the end of the build, because `mkdir /config` or `cp -r deploy /config` may come first."""
    text, directory = guest.state.tools.pop("image-config", {}).get("text"), guest.root / "config"
    if text is None or directory.is_symlink() or directory.is_file():
        return
    if not os.path.lexists(f"{guest.root}{IMAGE_CONFIG}"):
        guest.write(IMAGE_CONFIG, text.encode())
