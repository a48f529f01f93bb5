"""Translate a service's bind mounts into lithos volumes, and into the build steps that ship the project's files."""

from __future__ import annotations

import contextlib
import glob
import os
import posixpath
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from manor.deploy.compose.bind_sources import BindSources, Kind, Source
from manor.deploy.compose.desktop_files import DESKTOP_FILES, without_desktop_files
from manor.deploy.compose.generated import GeneratedVolume, HostDirectory
from manor.deploy.compose.git_files import tracked_files
from manor.deploy.compose.mount_notices import setting_for, setting_for_path
from manor.deploy.compose.mounted_modes import find_opened, find_private, read_entries
from manor.deploy.compose.network_mode import is_on_host_network
from manor.deploy.compose.parser.resolve import shown_path
from manor.deploy.compose.secret_files import KEY_NAME, SECRET_NAME, secret_files
from manor.deploy.compose.service import KeyPath, Service
from manor.deploy.compose.source_trees import image_has_files, is_source_tree
from manor.deploy.compose.spec import Mount
from manor.deploy.compose.steps import CopyStep, EnsureDirStep, GeneratedStep, TextStep
from manor.host.lithos_files.container import DataVolume, ImagePath, Readonly
from manor.host.lithos_files.tracked_files import CONTENT_DIRECTORY, TRACKED_SUFFIX, format_tracked
from manor.model.allowances import Allowances
from manor.model.path_names import escape_path
from manor.model.project_section import DATA, FILES
from manor.model.volumes.hazards import copy_into_checkout
from manor.model.volumes.path_volumes import volume_for
from manor.vagga.inputs.file_selection import FileFilter, parse_rules

EMPTY_DIRECTORY: Final = "/.manor/empty"
TIME_ZONE_FILES: Final = ("/etc/localtime", "/etc/timezone")

# SQLite would apply a journal from this machine to the database that the service has changed since.
_NO_SQLITE_JOURNALS: Final = tuple(
    f"!*.{name}-{suffix}" for name in ("db", "sqlite", "sqlite3") for suffix in ("wal", "shm", "journal")
)
_JOURNALED_SUFFIXES: Final = (".db", ".db3", ".sqlite", ".sqlite3", ".duckdb")
_NO_DESKTOP_FILES: Final = tuple(f"!/**/{pattern}" for pattern in DESKTOP_FILES)
_LIKELY_FILE: Final = re.compile(r".*\.(?!d$)\w+|.*(file|passwd)")
# These rules include empty directories.
_EVERYTHING: Final = ("/", "/**/", "!/**/.git", "!/**/.hg/", "!/**/.svn/", "!/**/.vagga/")
_INSTEAD_OF_DOCKER: Final = {
    "traefik|proxy|caddy|companion": "remove this service, and give those behind it `x-manor: { domains: [NAME] }`",
    "ofelia|cron": "write `x-manor: { schedule: … }`",
    "watchtower|diun": "update with `manor deploy --pull`",
    "portainer|cadvisor|dozzle": "use the web UI (`manor pages`)",
    "": "remove this mount",
}

# Its arguments are the key, a name for the secret, and the file.
EncryptFile = Callable[[KeyPath, str, Path], GeneratedVolume | None]


def _allowance(path: Path, *, read_only: bool) -> Allowances:
    return Allowances(readonly_paths=(str(path),)) if read_only else Allowances(writable_paths=(str(path),))


def _has_journal(file: Path) -> bool:
    """Return whether a file is a database of SQLite or DuckDB. Of an empty or missing one, only the name tells."""
    # The import is late, because few projects mount a writable file.
    from manor.host.databases.sqlite import SQLITE_HEADER

    header = b""
    with contextlib.suppress(OSError), open(file, "rb") as opened:
        header = opened.read(len(SQLITE_HEADER))
    if not header:
        return file.suffix in _JOURNALED_SUFFIXES
    return header == SQLITE_HEADER or header[8:12] == b"DUCK"


class Binds:
    """The bind mounts of one service. `steps` grows as they are translated."""

    def __init__(
        self, service: Service, root: Path, encrypt_file: EncryptFile, sources: BindSources | None = None
    ) -> None:
        self._service = service
        self._root = root
        self._encrypt_file = encrypt_file
        self._sources = sources or BindSources(service.project, service.target, root)
        self._copied: dict[Path, str] = {}
        self.steps: list[GeneratedStep] = []
        # These are the mount points of missing directories.
        self.empty: list[str] = []

    def translate(self, key: KeyPath, mount: Mount) -> Iterator[tuple[str, GeneratedVolume | None]]:
        """Yield the mount points and volumes that stand for a mount: its own first, then those inside it."""
        service = self._service
        path = Path(mount.source)
        if path.name in ("docker.sock", "podman.sock"):
            names = f"{service.spec.image} {service.name}"
            remedy = next(text for pattern, text in _INSTEAD_OF_DOCKER.items() if re.search(pattern, names))
            service.error(key, f"nodes have no Docker socket; {remedy}")
        elif self._sources.is_left_out(service.spec, mount):
            self._explain_left_out(key, mount)
            if mount.read_only:
                yield mount.target, ImagePath(path=posixpath.normpath(mount.target))
        elif mount.source in TIME_ZONE_FILES:
            if not service.spec.variables.get("TZ"):
                cause = "a service does not get its node's time zone, so that of the image would apply"
                service.hazard(key, cause, "set `TZ` in `environment`, or remove this mount")
        elif self._is_missing_directory(mount):
            service.warn(
                key, f"{shown_path(path)} does not exist, so {mount.target} is empty; create it, or fix the path"
            )
            self.empty.append(mount.target)
            self.steps.append(EnsureDirStep(EMPTY_DIRECTORY))
            yield mount.target, ImagePath(path=EMPTY_DIRECTORY)
        else:
            if mount.bind and mount.bind.propagation.endswith(("shared", "slave")):
                cause = f"`{mount.bind.propagation}` is not supported, so the service would miss later mounts below it"
                service.hazard(key, cause, "remove it, and restart the service after such a mount")
            source = self._sources[path]
            owner = self._sources.owner(source)
            self._explain(key, mount, source, owner)
            yield mount.target, self._volume(key, source, read_only=mount.read_only)
            if owner.kind is Kind.HOST:
                return
            for inner in self._sources.volumes_inside(source):
                target = posixpath.join(mount.target, inner.path.relative_to(path))
                yield target, self._volume(key, inner, read_only=mount.read_only)
            for file in self._secrets_inside(source) if owner.kind is not Kind.DATA else ():
                name = volume_for(os.path.relpath(file, service.project.directory))
                yield posixpath.join(mount.target, file.relative_to(path)), self._encrypt_file(key, name, file)

    def _is_missing_directory(self, mount: Mount) -> bool:
        """Return whether a mount's source is a missing directory, which is mounted empty as under Docker.

        It stays an error in place of a file, or of content that the service may have now.
        """
        service = self._service
        if mount.target not in service.target.empty_mounts.get(service.name, [mount.target]):
            return False
        source = self._sources[Path(mount.source)]
        if os.path.lexists(source.path) or not (mount.bind and mount.bind.create_host_path):
            return False
        is_content = self._sources.owner(source).kind is Kind.CONTENT and not any(self._sources.volumes_inside(source))
        return is_content and not _LIKELY_FILE.fullmatch(source.path.name)

    def _explain_left_out(self, key: KeyPath, mount: Mount) -> None:
        service = self._service
        cause = "this mount is left out, because the image has the source"
        if mount.read_only:
            service.warn(key, f"the image has the source, so its own {mount.target} is mounted read-only instead")
            return
        setting = setting_for_path(FILES, os.path.relpath(mount.source, service.project.directory))
        service.hazard(
            key,
            f"{cause}, so a deployment would delete what `{service.name}` writes to {mount.target}",
            f"to keep later writes, write {setting}; if the mount only serves development, remove it or add `:ro`",
        )

    def _explain(self, key: KeyPath, mount: Mount, source: Source, owner: Source) -> None:
        service = self._service
        sources = self._sources
        outer = sources.volume_around(source)
        shown = shown_path(source.path)
        if owner.kind is Kind.DATA and owner.volume not in (service.target.volumes or ()):
            self._explain_new_data(key, source, owner)
        elif sources.hides_host_path(source):
            self._explain_hidden_host_path(key, source, owner)
        elif (file := sources.unshipped_file(source)) is not None:
            cause = f"{shown} is kept in the volume `{owner.volume}`, so local files such as {shown_path(file)}"
            remedy = f"write {setting_for(FILES, source)} to ship them, or {setting_for(DATA, owner)} if that is right"
            service.hazard(key, f"{cause} are not shipped", remedy)
        elif owner.kind is Kind.SECRET and not mount.read_only:
            self._explain_read_only_secret(key, source)
        elif owner.kind is Kind.SHIPPED and not mount.read_only and self._must_spread:
            cause = f"the replicas cannot share a node, so each would write to its own copy of {shown}"
            service.hazard(key, cause, "add `:ro`, or let them run on one node")
        elif self._covers_earlier_writes(mount, owner):
            cause = (
                f"`{service.name}` runs without this mount, so what it has written to {mount.target} would be deleted"
            )
            inside, local = (posixpath.join(top, "PATH") for top in (mount.target, shown))
            service.hazard(key, cause, copy_into_checkout(service.name, inside, local))
        elif sources.is_declared(source):
            return
        elif owner == source and outer is not None and outer.kind is Kind.DATA and self._is_apart(source):
            cause = (
                f"{shown} is shipped from here, so the mounts of the volume `{outer.volume}` around it do not show it"
            )
            service.hazard(key, cause, f"move it elsewhere, or write {setting_for(FILES, source)} if that is right")
        elif self._may_lose_journal(mount, source):
            service.hazard(
                key,
                f"{shown} is a database whose newest rows may be in a write-ahead log beside it,"
                " which deployments, moves and backups would not keep",
                f"mount its directory, add `:ro`, or write {setting_for(FILES, source)} if it never has such a log",
            )
        elif owner.kind is not Kind.HOST and is_source_tree(service.spec.build, mount):
            cause = f"the Dockerfile does not copy all of it to {mount.target}"
            service.warn(key, f"{shown} is shipped with each release, because {cause}")

    def _explain_read_only_secret(self, key: KeyPath, source: Source) -> None:
        """Refuse a key, which a service may have to renew long after the deployment. Hardly any writes its .env."""
        service = self._service
        cause = f"{shown_path(source.path)} is shipped encrypted and read-only"
        if not KEY_NAME.search(source.path.name):
            service.warn(key, f"{cause}; add `:ro`")
            return
        remedy = "add `:ro` if it only reads it"
        if not service.project.is_replaced(source.path):
            remedy += f", or write {setting_for(FILES, source)} to ship it writable and unencrypted"
        service.hazard(key, f"{cause}, so `{service.name}` could not renew it", remedy)

    @property
    def _must_spread(self) -> bool:
        service = self._service
        limit = 1 if is_on_host_network(service) else service.spec.deploy.placement.max_replicas_per_node
        return bool(limit) and ("autoscale" in service.extension or (service.spec.replicas or 1) > (limit or 0))

    def _covers_earlier_writes(self, mount: Mount, owner: Source) -> bool:
        """Return whether the running service has the image's own copy of the source in place of a writable mount."""
        service = self._service
        running = service.target.running.daemons.get(service.name)
        if running is None or mount.read_only or owner.volume in (*running.named_volumes, *running.shipped_volumes):
            return False
        return owner.is_volume and image_has_files(service.spec.build, mount)

    def _may_lose_journal(self, mount: Mount, source: Source) -> bool:
        """Return whether a writable database is mounted by itself, in a directory that is not kept."""
        if source.kind is not Kind.SHIPPED or not source.is_file or mount.read_only:
            return False
        spec = self._service.spec
        kept = (other for other in spec.volumes if other.type != "tmpfs" and not self._sources.is_left_out(spec, other))
        return not any(Path(other.target) in Path(mount.target).parents for other in kept) and _has_journal(source.path)

    def _explain_new_data(self, key: KeyPath, source: Source, owner: Source) -> None:
        """Refuse a guess that would put an empty volume where the user may have files."""
        service = self._service
        project = service.project.name
        is_declared = self._sources.is_declared(owner)
        is_empty = self._sources.is_empty(owner)
        if is_declared and is_empty:
            return
        shown = shown_path(source.path)
        fate = f"it becomes {'the' if owner == source else 'a part of the'} volume `{owner.volume}`, which starts empty"
        load = f"`manor volumes load {project}/{owner.volume} DIRECTORY`"
        as_data = f"to fill the volume with {load} or leave it empty, write {setting_for(DATA, owner)}"
        if is_declared:
            service.warn(key, f"{shown} is treated as data: {fate}; {load} fills it")
        elif not owner.path.is_relative_to(self._root):
            allow = _allowance(source.path, read_only=not self._sources.is_written(source)).command(project)
            cause = f"the project's sandbox does not allow the host path {source.path}, so {fate}"
            service.hazard(key, cause, f"to use the node's directory, have an administrator run `{allow}`; {as_data}")
        else:
            sign = self._sources.sign_of_data(owner.path) if self._sources.is_guessed(owner) else None
            cause = f"{shown} is treated as data{f', because {sign}' if sign else ''}: {fate}"
            as_files = f"to ship its files instead, write {setting_for(FILES, source)}"
            if is_empty:
                service.warn(key, f"{cause}; {load} fills it; {as_files}")
            else:
                service.hazard(key, cause, f"{as_data}; {as_files}")

    def _explain_hidden_host_path(self, key: KeyPath, source: Source, owner: Source) -> None:
        project = self._service.project.name
        volume = f"{project}/{owner.volume}"
        problem = f"the sandbox allows {source.path}, but the service stays on the volume `{owner.volume}` and its data"
        switch = (
            f"to use the node's directory, run `manor down -p {project}` and `manor volumes save --archive {volume}`,"
            f" unpack the archive in {owner.path} on the node, run `manor volumes remove {volume}`, and deploy"
        )
        self._service.hazard(key, problem, f"{switch}; to keep the volume, write {setting_for(DATA, owner)}")

    @staticmethod
    def _is_apart(source: Source) -> bool:
        """Return whether a source is invisible through a mount of a directory around it."""
        return source.kind is Kind.CONTENT or (source.kind is Kind.SHIPPED and os.path.isfile(source.path))

    def _volume(self, key: KeyPath, source: Source, *, read_only: bool) -> GeneratedVolume | None:
        owner = self._sources.owner(source)
        if owner.kind is Kind.HOST:
            return self._host_path(key, source.path, read_only=read_only)
        subpath = None if owner == source else str(source.path.relative_to(owner.path))
        if owner.kind is Kind.SHIPPED and owner.is_file:
            subpath = owner.path.name
        volume = DataVolume(name=owner.volume, read_only=read_only, subpath=subpath, owned=True)
        if owner.kind is Kind.DATA:
            return replace(volume, attributes=self._sources.first_attributes(owner) or None)
        if self._sources.is_no_longer_shipped(owner):
            return volume
        if self._service.project.is_replaced(owner.path):
            return self._encrypt_file(key, owner.volume, owner.path)
        real = Path(os.path.realpath(owner.path))
        if owner.kind is Kind.SHIPPED and not owner.is_file and not os.path.lexists(owner.path):
            remedy = f"deploy from a checkout that has it, or start it empty with {setting_for(DATA, owner)}"
            self._service.error(key, f"{shown_path(owner.path)} is files, but does not exist here; {remedy}")
            return None
        if not os.path.exists(real) or not real.is_relative_to(self._root.resolve()):
            shown = shown_path(owner.path)
            self._service.error(key, f"{shown} does not exist or leads out of the project; create it, or fix the path")
            return None
        if owner.kind is Kind.SECRET:
            return self._encrypt_file(key, owner.volume, real)
        inside = self._copy(owner, real)
        if owner.kind is Kind.CONTENT:
            return ImagePath(path=inside)
        if os.path.isfile(real):
            inside = posixpath.dirname(inside)
        return replace(volume, ship=inside)

    def _host_path(self, key: KeyPath, path: Path, *, read_only: bool) -> GeneratedVolume:
        needed = _allowance(path, read_only=read_only)
        self._service.require_allowance(key, f"the host path {path}", needed, "use a named volume")
        return Readonly(path=str(path)) if read_only else HostDirectory(str(path))

    def _copy(self, source: Source, real: Path) -> str:
        """Add the steps that ship a source, and return its path in the image."""
        if source.path in self._copied:
            return self._copied[source.path]
        inside = f"{CONTENT_DIRECTORY}/{len(self._copied)}"
        work_path = str("/work" / real.relative_to(self._root.resolve()))
        if os.path.isfile(real):
            inside = posixpath.join(inside, source.path.name)
            self.steps.append(CopyStep(work_path, inside, attributes=self._attributes(source, real)))
        else:
            self.steps += self._copy_directory(source, work_path, inside)
        self._copied[source.path] = inside
        return inside

    def _copy_directory(self, source: Source, work_path: str, inside: str) -> Iterator[GeneratedStep]:
        """Yield the steps that ship a directory.

        Of what is mounted inside it, only the mount point remains, which a read-only mount needs.
        """
        apart = {inner.path for inner in (*self._sources.volumes_inside(source), *self._sources.data_inside(source))}
        volumes = sorted({str(path.relative_to(source.path)) for path in apart} | self._covered(source))
        secrets = [str(file.relative_to(source.path)) for file in self._secrets_inside(source)]
        rules = [*_EVERYTHING, *_NO_SQLITE_JOURNALS, *_NO_DESKTOP_FILES]
        rules += [f"!/{glob.escape(path)}" for path in volumes + secrets]
        attributes = self._attributes(source, source.path, parse_rules(tuple(rules), with_defaults=False))
        # Nodes read the files of a writable mount from the image's topmost layer.
        shared = source.kind is Kind.CONTENT
        yield CopyStep(work_path, inside, rules, no_default_rules=True, attributes=attributes, shared=shared)
        yield from (EnsureDirStep(f"{inside}/{path}") for path in volumes)
        if secrets:
            yield TextStep({f"{inside}/{path}": "" for path in secrets})
        tracked = without_desktop_files(tracked_files(source.path)) if source.kind is Kind.SHIPPED else []
        if tracked:
            yield TextStep({inside + TRACKED_SUFFIX: format_tracked(tracked)})

    def _attributes(self, source: Source, path: Path, selection: FileFilter | None = None) -> dict[str, str]:
        """Return the `attributes` of `!Copy` for the entries that keep their mode and owner."""
        entries = read_entries(path, selection)
        found = find_private(self._service.project, path, entries)
        if source.kind is Kind.SHIPPED:
            found |= find_opened(self._service.project, entries)
        return {escape_path(os.fsencode(name)).decode(): bytes(found[name]).decode() for name in sorted(found)}

    def _covered(self, source: Source) -> set[str]:
        """Return the subdirectories that another volume hides wherever this source is mounted, such as node_modules."""
        covered = [
            {
                posixpath.relpath(inner.target, mount.target)
                for inner in service.volumes
                if inner.type != "bind" and Path(mount.target) in Path(inner.target).parents
            }
            for service, mount in self._sources.mounts
            if Path(mount.source) == source.path
        ]
        return set.intersection(*covered) if covered else set()

    def _secrets_inside(self, source: Source) -> list[Path]:
        """Return the project's own .env and secret files below a shipped directory.

        They must not travel in clear text.
        """
        project = self._service.project
        declared = sorted(secret_files(project))
        names = without_desktop_files(os.listdir(project.directory))
        beside = [project.directory / name for name in names if SECRET_NAME.search(name)]
        inside = {file for file in declared + beside if source.path in file.parents}
        return sorted(file for file in inside if os.path.isfile(file) or project.is_replaced(file))
