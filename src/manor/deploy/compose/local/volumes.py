"""The mounts of a local service: live project files, named volumes, tmpfs, secrets and configs.

Volumes are stored in the user's data directory, so that neither `git clean` nor `vagga _clean` deletes a database.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import socket
import subprocess
import tempfile
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from manor.config.errors import ManorError
from manor.config.program_errors import first_errors
from manor.deploy.compose import spec
from manor.deploy.compose.binds import TIME_ZONE_FILES
from manor.deploy.compose.mounts import (
    GENERATED_FILES,
    SHM_BYTES,
    TMPFS_BYTES,
    TMPFS_MODE,
    file_uses,
    keeps_image_volumes,
    tmpfs_options,
)
from manor.deploy.compose.service import KeyPath, Service
from manor.host.container.launch import open_source
from manor.host.container.plan import Mount
from manor.host.kernel import rooted_paths
from manor.host.kernel.files import closing_fd
from manor.lithos.instance.data_volumes import add_mount_point, give_unused_volume
from manor.vagga.build.user_namespace import run_in_user_namespace
from manor.vagga.id_ranges import Maps
from manor.vagga.image_store.store import Store
from manor.vagga.inputs.path_rules import normal
from manor.vagga.project.loader import Project
from manor.vagga.project.volumes import BindRO, BindRW, Sources, Tmpfs, Volume
from manor.vagga.settings import expanded, user_file

_FILE_PREFIX: Final = "+file-"  # no service, and so no other entry of the directory, has such a name


class _OwnPath(Volume, frozen=True, kw_only=True):
    """A file or directory that `manor up` has created on the host."""

    path: Path
    read_only: bool = False

    def mounts(self, at: str, sources: Sources) -> list[Mount]:
        return [("read-only" if self.read_only else "writable", (str(self.path), ""), at, 0, 0)]


def delete_unused_files(scratch: Path, used: Collection[Path]) -> None:
    """Delete the secrets and other files that a `LocalMounts` has written, except `used`."""
    for file in scratch.glob(f"{_FILE_PREFIX}*"):
        if file not in used:
            file.unlink(missing_ok=True)


def volume_directory(project_name: str) -> Path:
    return Path(os.environ.get("XDG_DATA_HOME") or Path.home() / ".local/share", "manor/volumes", project_name)


class LocalMounts:
    """A service's mounts. They are validated at once, and created by `prepare` when the image is built.

    `files` maps paths in the container to generated content, which is written to the private directory `scratch`.
    """

    def __init__(self, service: Service, project: Project, scratch: Path, files: dict[str, str]) -> None:
        self._service = service
        self._project = project
        self._scratch = scratch
        self._volumes: dict[str, Volume] = {"/dev/shm": Tmpfs(size=service.spec.shm_size or SHM_BYTES)}
        self._stored: dict[str, spec.Mount] = {}
        self._missing: list[Path] = []
        self.written: list[Path] = []  # in `scratch`
        self.files = {path: self._add_file(path, text.encode(), 0o644, read_only=False) for path, text in files.items()}
        for index, mount in enumerate(service.spec.volumes):
            self._add_mount(("volumes", index), _absolute(mount.target), mount)
        for index, text in enumerate(service.spec.tmpfs):
            size, mode = tmpfs_options(service, index)
            self._volumes[_absolute(text.partition(":")[0])] = Tmpfs(size=size, mode=mode)
        self.contents: dict[str, bytes] = {}  # of secrets and configs
        for key, target, use, declared in file_uses(service):
            self.contents[target] = self._content(key, declared)
            self._add_file(target, self.contents[target], use.mode)

    def prepare(
        self, image: Path, declared: Iterable[str], maps: Maps, owner: tuple[int, int] = (0, 0)
    ) -> dict[str, Volume]:
        """Create what is missing, with a volume for each path that the image declares, and return all mounts.

        `owner` is the user and group that must be able to write to a new volume.
        """
        declared = declared if keeps_image_volumes(self._service) else ()
        for path in self._missing:
            os.close(rooted_paths.make_directories_inside(self._project.root, path))
        volumes = {_resolve(image, target): volume for target, volume in self._volumes.items()}
        for target, volume in volumes.items():
            if isinstance(volume, Tmpfs) and owner[0] != 0:  # it belongs to root, so the mode must let the user in
                volumes[target] = Tmpfs(size=volume.size, mode=volume.mode | 0o777)
        stored = {_resolve(image, _absolute(target)): spec.Mount(type="volume", target=target) for target in declared}
        stored |= {_resolve(image, target): mount for target, mount in self._stored.items()}
        seeds: list[tuple[Path, str | None]] = []
        parts: dict[str, tuple[Path, str]] = {}  # by mount point
        read_only: dict[str, Path] = {}
        for target, mount in stored.items():
            if target not in volumes:
                anonymous = f"{self._service.name}+{hashlib.sha256(os.fsencode(target)).hexdigest()[:12]}"
                place = volume_directory(self._service.project.name) / (mount.source or anonymous)
                if mount.volume.subpath:
                    parts[target] = (place, mount.volume.subpath)
                if mount.read_only:
                    read_only[target] = place
                seeds.append((place, None if mount.volume.nocopy or mount.volume.subpath else target))
                volumes[target] = _OwnPath(path=place, read_only=mount.read_only)
        if seeds:
            run_in_user_namespace(maps, lambda _: _create_volumes(image, seeds, [*parts.values()], owner))
        for target, (place, subpath) in parts.items():
            volumes[target] = _OwnPath(path=_open_part(maps, place, subpath), read_only=stored[target].read_only)
        for target, volume in volumes.items():
            above = next((str(parent) for parent in Path(target).parents if str(parent) in volumes), "")
            if above in read_only and self._is_directory(volume):
                inner = os.path.join(stored[above].volume.subpath or "", os.path.relpath(target, above))
                _add_mount_point(maps, read_only[above], inner)
        return volumes

    def _is_directory(self, volume: Volume) -> bool:
        """Return whether a mount is known to be a directory. Paths outside of the project are not looked up."""
        if isinstance(volume, _OwnPath):
            return volume.path.is_dir()
        if isinstance(volume, BindRO | BindRW) and Path(volume.path).is_relative_to("/work"):
            return (self._project.root / Path(volume.path).relative_to("/work")).is_dir()
        return isinstance(volume, Tmpfs)

    def _add_mount(self, key: KeyPath, target: str, mount: spec.Mount) -> None:
        if mount.type == "tmpfs" and mount.read_only:
            empty = self._scratch / "empty"
            empty.mkdir(exist_ok=True)
            self._volumes[target] = _OwnPath(path=empty, read_only=True)
        elif mount.type == "tmpfs":
            self._volumes[target] = Tmpfs(size=mount.tmpfs.size or TMPFS_BYTES, mode=mount.tmpfs.mode or TMPFS_MODE)
        elif mount.type == "bind":
            if mount.source not in TIME_ZONE_FILES and (path := self._allowed(key, mount.source)):
                self._volumes[target] = (BindRO if mount.read_only else BindRW)(path=path)
                if path.startswith("/work/") and not os.path.lexists(mount.source):
                    self._missing.append(Path(path).relative_to("/work"))
        elif mount.type != "volume" or mount.source.startswith(".") or not _is_inside(mount.volume.subpath or "."):
            self._service.error(key, "this mount is not supported; use a path, or a named volume or a part of one")
        elif path := self._bound_directory(mount):
            self._add_mount(key, target, replace(mount, type="bind", source=path))
        else:
            self._stored[target] = mount
            self._warn_of_driver(key, mount)

    def _bound_directory(self, mount: spec.Mount) -> str | None:
        """Return the host path that a volume's `driver_opts` bind. A local volume that exists already stays in use."""
        project = self._service.project
        volume = project.spec.volumes.get(mount.source)
        stored = volume_directory(project.name) / mount.source
        if volume is None or not volume.bind_path or stored.exists():
            return None
        return os.path.normpath(
            Path(project.directory, os.path.expanduser(volume.bind_path), mount.volume.subpath or "")
        )

    def _warn_of_driver(self, key: KeyPath, mount: spec.Mount) -> None:
        volume = self._service.project.spec.volumes.get(mount.source)
        if volume is None or not volume.has_driver:
            return
        path = Path(volume.bind_path or "PATH", mount.volume.subpath or "")
        problem = f"`driver` and `driver_opts` are ignored, so `{mount.source}` is an ordinary local volume"
        self._service.warn(key, f"{problem}; to use existing files, mount `{path}:{mount.target}` instead")

    def _allowed(self, key: KeyPath, source: str) -> str | None:
        """Return vagga's name for a host path. As in vagga, a project reaches only what the user's settings allow."""
        external = {
            f"/volumes/{name}": expanded(path) for name, path in self._project.settings.external_volumes.items()
        }
        real = Path(os.path.realpath(source))
        for name, directory in {"/work": str(self._project.root), **external}.items():
            if real.is_relative_to(directory := os.path.realpath(directory)):
                return str(name / real.relative_to(directory))
        remedy = f"allow it with `external-volumes: {{ NAME: {real} }}` in {user_file()}"
        self._service.error(key, f"{source} is outside of the project; {remedy}")
        return None

    def _content(self, key: KeyPath, declared: spec.FileSpec) -> bytes:
        if declared.file is not None:
            try:
                return Path(declared.file).read_bytes() if self._allowed(key, declared.file) else b""
            except OSError as error:
                self._service.error(key, f"cannot read {declared.file}: {error.strerror}; create it")
                return b""
        text = self._service.project.variables.get(declared.environment) if declared.environment else declared.content
        if text is None:
            self._service.error(key, "this has no local value; give it a `file`, or set its variable in .env")
        return os.fsencode(text or "")

    def _add_file(self, target: str, content: bytes, mode: int, *, read_only: bool = True) -> Path:
        with tempfile.NamedTemporaryFile(dir=self._scratch, prefix=_FILE_PREFIX, delete=False) as file:
            self.written.append(Path(file.name))
            file.write(content)
            os.fchmod(file.fileno(), (0o555 if mode & 0o100 else 0o444) | (0 if read_only else 0o200))
        mounted = _OwnPath(path=Path(file.name), read_only=read_only or self._service.spec.read_only)
        self._volumes[_absolute(target)] = mounted
        return Path(file.name)


def _is_inside(subpath: str) -> bool:
    return not subpath.startswith("/") and ".." not in subpath.split("/")


def _add_mount_point(maps: Maps, volume: Path, path: str) -> None:
    run_in_user_namespace(maps, lambda _: add_mount_point(volume, path))


def _open_part(maps: Maps, volume: Path, subpath: str) -> Path:
    """Return a path to a part of a volume, whose top may be closed to us. It is valid until this process exits."""
    ours, theirs = socket.socketpair()
    with ours, theirs, closing_fd(os.open(volume, os.O_PATH)) as top:  # in our mount namespace, which lasts
        source = (f"/proc/self/fd/{top}", subpath)
        run_in_user_namespace(maps, lambda _: socket.send_fds(theirs, [b"."], [open_source(source)]))
        (fd,) = socket.recv_fds(ours, 1, 1)[1]
    os.set_inheritable(fd, False)
    return Path(f"/proc/{os.getpid()}/fd/{fd}")


def _create_volumes(
    image: Path, seeds: list[tuple[Path, str | None]], parts: list[tuple[Path, str]], owner: tuple[int, int]
) -> None:
    new = {place for place, _ in seeds if not place.exists()}
    _seed_volumes(image, seeds)
    for place, subpath in parts:
        if not os.path.lexists(place / subpath):
            os.close(rooted_paths.make_directories_inside(place, subpath))
    for place, _ in seeds:
        with closing_fd(os.open(place, os.O_PATH)) as top:
            give_unused_volume(top, *owner, is_new=place in new)


def _seed_volumes(image: Path, seeds: list[tuple[Path, str | None]]) -> None:
    """Fill each new or empty volume with the image's directory, including its owner and mode, atomically."""
    for place, target in seeds:
        if place.exists() and any(place.iterdir()):
            continue
        source = target and image.resolve() / _resolve(image, target).lstrip("/")
        if not source or source.resolve() != source or not source.is_dir():
            place.mkdir(exist_ok=True)
            continue
        with Store.unfinished(place.parent) as temporary:
            result = subprocess.run(
                ["cp", "-a", source, temporary / "new"], capture_output=True, text=True, check=False
            )
            if result.returncode != 0:
                raise ManorError(f"cannot create the volume {place}: {first_errors(result.stderr)}")
            for generated in (Path(file) for file in GENERATED_FILES if os.path.dirname(file) == target):
                (temporary / "new" / generated.name).unlink(missing_ok=True)
            os.rename(temporary / "new", place)


def _resolve(image: Path, target: str) -> str:
    """Follow the image's symlinks, such as /var/run, in the part of a path that exists."""
    for existing in (Path(target), *Path(target).parents):
        with contextlib.suppress(OSError), contextlib.ExitStack() as held:
            fd = rooted_paths.open_inside(image, existing, os.O_PATH)
            held.callback(os.close, fd)
            real = os.path.relpath(os.readlink(f"/proc/self/fd/{fd}"), image.resolve())
            return normal(f"{real}/{Path(target).relative_to(existing)}")
    return target


def _absolute(target: str) -> str:
    return normal(os.path.normpath(f"/{target}"))
