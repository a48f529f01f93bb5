"""Export images reproducibly: as a tar archive, in OCI format, or to a registry.

Entries are sorted and times are whole seconds. Packing runs in the user namespace, to record the container's owners.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import stat
import tarfile
import tempfile
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from datetime import UTC, datetime
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, Final, cast

import msgspec

from manor.host.kernel.files import remove_tree
from manor.vagga.build.user_namespace import run_in_user_namespace
from manor.vagga.errors import UsageError, cleanup_on_signal
from manor.vagga.image_store.layers import walk_files
from manor.vagga.image_store.oci_layout import BLOBS, GZIPPED, LAYOUT, MANIFEST, PLAIN, add_blob
from manor.vagga.image_store.platforms import host_architecture
from manor.vagga.image_store.store import Image, locked
from manor.vagga.inputs.downloads import run_host
from manor.vagga.steps.search_path import PATH

if TYPE_CHECKING:
    from manor.vagga.build.image_lookup import Images

GZIP_LEVEL: Final = 6
XZ_PRESET: Final = 6
ZSTD_LEVEL: Final = 12


@cleanup_on_signal()
def pack_image(images: Images, image: Image, form: str, compression: str, to: str | None) -> None:
    """Write an image atomically to a file, or to stdout. `form` is tar, oci (a directory) or oci-archive."""
    with locked(image.last_use, shared=True), _destination(to, is_directory=form == "oci") as place:
        os.utime(image.last_use)
        if form == "tar":
            run_in_user_namespace(images.maps(image.name), lambda _: _write_tar(image.root, place, compression))
            return
        with tempfile.TemporaryDirectory(dir=place.parent if to else None) as directory:
            layout = place if form == "oci" else Path(directory, "layout")
            _write_layout(images, image, layout, "none" if compression == "none" else "gzip")
            if form == "oci-archive":
                # In the namespace the layout belongs to root, so the archive does not depend on who packs it.
                run_in_user_namespace(images.maps(image.name), lambda _: _write_tar(layout, place, "none"))


@cleanup_on_signal()
def push_image(images: Images, image: Image, reference: str) -> None:
    """Push an image with skopeo and the user's registry logins."""
    with locked(image.last_use, shared=True), tempfile.TemporaryDirectory(prefix="vagga-") as directory:
        _write_layout(images, image, Path(directory, "layout"), "gzip")
        run_host("skopeo", ["copy", "--quiet", f"oci:{directory}/layout", reference])


@contextlib.contextmanager
def _destination(to: str | None, *, is_directory: bool) -> Iterator[Path]:
    if to is None:
        yield Path("/proc/self/fd/1")
        return
    final = Path(to).absolute()
    if is_directory and final.is_dir() and not {*os.listdir(final)} <= {*LAYOUT}:
        raise UsageError(f"{final} would be replaced, but holds more than an image; name a new directory")
    place = final.with_name(f".tmp.{final.name}.{os.getpid()}")
    try:
        yield place
        if is_directory:
            remove_tree(final)
        os.replace(place, final)
    finally:
        remove_tree(place)


def _write_tar(root: Path, place: Path, compression: str) -> None:
    with open(1, "wb", closefd=False) if str(place) == "/proc/self/fd/1" else open(place, "wb") as file:
        pack(root, file, compression)


def _write_layout(images: Images, image: Image, layout: Path, compression: str) -> None:
    """Write a single-layer OCI layout. Source: OCI image specification 1.0, image-layout.md and config.md."""
    (layout / BLOBS).mkdir(parents=True)
    meta, container = image.meta(), images.project.containers[image.name]
    layer = layout / BLOBS / "layer"
    plain_digest = run_in_user_namespace(
        images.maps(image.name), lambda _: _write_layer(image.root, layer, compression)
    )
    described = add_blob(layout, layer, GZIPPED if compression == "gzip" else PLAIN)
    environ = {"PATH": PATH, **meta.state.environ, **container.environ}
    config = {
        "architecture": meta.state.tools.get("image-platform", {}).get("architecture") or host_architecture(),
        "os": "linux",
        "created": datetime.fromtimestamp(meta.epoch, UTC).strftime("%Y-%m-%dT%H:%M:%SZ"),
        "config": {
            **msgspec.to_builtins(meta.state.image_config),
            "Env": [f"{name}={value}" for name, value in sorted(environ.items())],
            "Labels": {"name": meta.name, "version": meta.version, "identity": meta.identity},
        },
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{plain_digest}"]},
    }
    config_blob = _blob(layout, config, "application/vnd.oci.image.config.v1+json")
    manifest = {"schemaVersion": 2, "mediaType": MANIFEST, "config": config_blob, "layers": [described]}
    index = {"schemaVersion": 2, "manifests": [_blob(layout, manifest, MANIFEST)]}
    (layout / "index.json").write_bytes(msgspec.json.encode(index))
    (layout / "oci-layout").write_text('{"imageLayoutVersion":"1.0.0"}')
    for directory, _, names in os.walk(layout, topdown=False):
        for place in (*(Path(directory, name) for name in names), Path(directory)):
            os.chown(place, -1, os.getgid())  # a set-group-ID directory passes on its own group
            place.chmod(0o755 if place.is_dir() else 0o644)
            os.utime(place, (meta.epoch, meta.epoch))


def _blob(layout: Path, content: dict[str, Any], media_type: str) -> dict[str, Any]:
    place = layout / BLOBS / "new"
    place.write_bytes(msgspec.json.encode(content))
    return add_blob(layout, place, media_type)


class _HashingWriter:
    """A stream that hashes what is written to it."""

    def __init__(self, to: IO[bytes]) -> None:
        self._to = to
        self.digest = hashlib.sha256()

    def write(self, content: bytes) -> int:
        self.digest.update(content)
        return self._to.write(content)

    def flush(self) -> None:
        self._to.flush()


def _write_layer(root: Path, place: Path, compression: str) -> str:
    with open(place, "wb") as file, _compressor(compression)(file) as stream:
        plain = _HashingWriter(stream)
        pack(root, cast("IO[bytes]", plain), "none")
    return plain.digest.hexdigest()


def pack(root: Path, to: IO[bytes], compression: str) -> None:
    """Write the archive of a directory."""
    with (
        _compressor(compression)(to) as stream,
        tarfile.open(fileobj=stream, mode="w|", format=tarfile.PAX_FORMAT, dereference=False) as archive,
    ):
        seen: dict[tuple[int, int], str] = {}
        _add(archive, root, ".", root.lstat(), seen)
        for path, status in walk_files(root):
            _add(archive, root, f"./{path}", status, seen)


def _add(
    archive: tarfile.TarFile, root: Path, path: str, status: os.stat_result, seen: dict[tuple[int, int], str]
) -> None:
    place = root / path
    entry = tarfile.TarInfo(path)
    entry.mode = stat.S_IMODE(status.st_mode)
    entry.uid, entry.gid = status.st_uid, status.st_gid
    entry.mtime = int(status.st_mtime)
    if stat.S_ISDIR(status.st_mode):
        entry.type = tarfile.DIRTYPE
        archive.addfile(entry)
    elif stat.S_ISLNK(status.st_mode):
        entry.type, entry.linkname = tarfile.SYMTYPE, os.readlink(place)
        archive.addfile(entry)
    elif stat.S_ISFIFO(status.st_mode):
        entry.type = tarfile.FIFOTYPE
        archive.addfile(entry)
    elif stat.S_ISREG(status.st_mode):
        first = seen.setdefault((status.st_dev, status.st_ino), path)
        if first != path:
            entry.type, entry.linkname = tarfile.LNKTYPE, first
            archive.addfile(entry)
            return
        entry.size = status.st_size
        names = sorted(set(os.listxattr(place)) - {"security.selinux"})  # the label belongs to the host
        entry.pax_headers = {f"SCHILY.xattr.{name}": _attribute(place, name) for name in names}
        with place.open("rb") as content:
            archive.addfile(entry, content)


def _attribute(place: Path, name: str) -> str:
    return os.getxattr(place, name).decode("utf-8", "surrogateescape")


def _compressor(name: str) -> Callable[[IO[bytes]], AbstractContextManager[IO[bytes]]]:
    """Return a compressor with fixed parameters and no timestamp."""
    if name == "gzip":
        import gzip

        return lambda to: cast(
            "AbstractContextManager[IO[bytes]]",
            gzip.GzipFile(filename="", mode="wb", compresslevel=GZIP_LEVEL, fileobj=to, mtime=0),
        )
    if name == "xz":
        import lzma

        return lambda to: cast("AbstractContextManager[IO[bytes]]", lzma.LZMAFile(to, "wb", preset=XZ_PRESET))
    if name == "zstd":
        import zstandard

        return lambda to: cast(
            "AbstractContextManager[IO[bytes]]",
            zstandard.ZstdCompressor(level=ZSTD_LEVEL).stream_writer(to, closefd=False),
        )
    return nullcontext
