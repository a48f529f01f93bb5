"""Decide what each path that a project mounts becomes on a cluster, where the deploying machine's files are absent.

The decision is per path, not per mount, so all services that mount a path share its files. Where paths overlap, the
inner one is a part of the outer one's volume, or else is mounted inside it as well.
"""

from __future__ import annotations

import enum
import hashlib
import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path, PurePosixPath
from typing import Final

from manor.compose.parser.model import Project
from manor.compose.service import Target
from manor.compose.source_trees import image_has_files
from manor.compose.spec import Mount
from manor.verwalter.allowances import Allowances

PLACEHOLDERS: Final = frozenset({".gitkeep", ".keep", ".gitignore"})
SECRET_NAME: Final = re.compile(r"(^|\.)env($|\.)|\.(key|pem)$")

_SYSTEM_TREES: Final = (
    "/bin", "/boot", "/dev", "/etc", "/lib", "/lib32", "/lib64", "/proc", "/run", "/sbin", "/snap", "/sys", "/usr",
    "/tmp/.X11-unix", "/var/lock", "/var/log/journal", "/var/log/lithos", "/var/run", "/var/spool",
    "/var/lib/cantal", "/var/lib/containerd", "/var/lib/containers", "/var/lib/dbus", "/var/lib/docker",
    "/var/lib/kubelet", "/var/lib/lithos", "/var/lib/manor", "/var/lib/verwalter",
)  # fmt: skip
_COMMON_PLACES: Final = ("..", "/var/cache", "/var/lib", "/var/log", "/var/www")  # besides /srv, /opt and the like
_SYSTEM_PATH: Final = re.compile(r"(~|/root|/home(/[^/]+)?)|.*/\.(ssh|gnupg|aws|kube|docker)(/.*)?")
_FILE_NAME: Final = re.compile(r".*\.(conf|cnf|cfg|ini|toml|ya?ml|json|xml|env|key|pem|crt|sock|sh|sql|txt|log|db)")
_PROJECT_FILE_NAME: Final = re.compile(rf"{_FILE_NAME.pattern}|.+\.(html|php|py|rb|properties|sqlite3?)|Caddyfile")
# Of PostgreSQL, MySQL, MongoDB, Redis and RabbitMQ. Merged into a live database, such files would corrupt it.
_DATABASE_FILE: Final = re.compile(r"PG_VERSION|ibdata1|WiredTiger|dump\.rdb|appendonly(dir|\.aof)|mnesia")


class Kind(enum.Enum):
    CONTENT = "read-only files, shipped in the image"
    SECRET = "a file that is encrypted"
    SHIPPED = "a volume that starts with the project's files"
    DATA = "a volume that starts empty"
    HOST = "a path on the nodes"


@dataclass(frozen=True)
class Source:
    """A mounted path. `key` is how the project names it, which does not depend on where it is checked out."""

    path: Path
    key: str
    kind: Kind

    @property
    def volume(self) -> str:
        return volume_for(self.key, shipped=self.kind is Kind.SHIPPED)

    @property
    def is_volume(self) -> bool:
        return self.kind in (Kind.SHIPPED, Kind.DATA)


def volume_for(key: str, *, shipped: bool = False) -> str:
    """The digest keeps `./a/b`, `./a-b` and a declared volume `a-b` apart."""
    words = "-".join(re.findall("[A-Za-z0-9]+", key))[:50] or ("project" if shipped else "data")
    digest = hashlib.sha256(os.fsencode(f"{key}\0shipped" if shipped else key))
    return f"{words}-{digest.hexdigest()[:6]}"


def _is_missing_file(path: Path) -> bool:
    return not os.path.exists(path) and _PROJECT_FILE_NAME.fullmatch(path.name) is not None


def _is_database(directory: Path, names: set[str]) -> bool:
    """PostgreSQL's files may also be in a lone subdirectory: `pgdata`, or `18/docker` from version 18 on."""
    has_one_entry = len(names - PLACEHOLDERS) == 1
    nested = (file for pattern in ("*/PG_VERSION", "*/docker/PG_VERSION") for file in directory.glob(pattern))
    return any(map(_DATABASE_FILE.fullmatch, names)) or (has_one_entry and any(nested))


class BindSources:
    """The sources of a project's bind mounts. `root` is the directory whose files can be shipped."""

    def __init__(self, project: Project, target: Target, root: Path) -> None:
        self._project, self._target, self._root = project, target, root
        self._existing = frozenset(target.volumes or ())
        self.mounts = [
            (service, mount)
            for service in project.spec.services.values()
            for mount in service.volumes
            if mount.type == "bind" and not image_has_files(service.build, mount)
        ]

    def __getitem__(self, path: Path) -> Source:
        return self._sources[path]

    def owner(self, source: Source) -> Source:
        """The source that holds this one's files: itself, or the volume of which it is a part."""
        outer = self.volume_around(source)
        if outer is None or (source.is_volume and source.volume in self._existing) or not self._joins(source, outer):
            return source
        return self.owner(outer)

    def is_no_longer_shipped(self, source: Source) -> bool:
        """Whether a volume that was written to has lost its local files. An update would delete the unchanged ones."""
        return source.kind is Kind.SHIPPED and self._holds_data(source.path) and not _is_missing_file(source.path)

    def unshipped_file(self, source: Source) -> Path | None:
        """A local file in a project directory whose volume gets no files. Other mounts and databases do not count."""
        owner = self.owner(source)
        is_shipped = owner.kind is not Kind.DATA and not self.is_no_longer_shipped(owner)
        if is_shipped or not source.path.is_relative_to(self._root):
            return None
        if os.path.isfile(source.path):
            return source.path
        for directory, subdirectories, files in os.walk(source.path):
            parent = Path(directory)
            names = {name for name in (*subdirectories, *files) if parent / name not in self._sources} - PLACEHOLDERS
            if any(map(_DATABASE_FILE.fullmatch, names)):
                names.clear()
            if found := names.intersection(files):
                return parent / min(found)
            subdirectories[:] = sorted(names)
        return None

    def volume_around(self, source: Source) -> Source | None:
        outer = (self._sources[path] for path in source.path.parents if path in self._sources)
        return next((candidate for candidate in outer if candidate.is_volume), None)

    def volumes_inside(self, source: Source) -> Iterator[Source]:
        """The directories below a source that are volumes of their own."""
        for inner in self._sources.values():
            is_inner_volume = source.path in inner.path.parents and inner.is_volume
            if is_inner_volume and not os.path.isfile(inner.path) and self.owner(inner) == inner:
                yield inner

    def data_inside(self, source: Source) -> Iterator[Source]:
        """The directories below a source whose local files are never shipped."""
        inside = (inner for inner in self._sources.values() if source.path in inner.path.parents)
        return (inner for inner in inside if inner.kind is Kind.DATA)

    def _joins(self, inner: Source, outer: Source) -> bool:
        is_file = os.path.isfile(inner.path)
        if inner.kind is Kind.HOST:
            return not self._must_be_on_host(inner.path, inner.key) and not inner.path.is_relative_to(self._root)
        if inner.kind is Kind.SECRET or (is_file and inner.kind is Kind.CONTENT):
            return False
        if outer.kind is Kind.DATA:
            return inner.kind is Kind.DATA or self._holds_data(inner.path)
        if outer.volume in self._existing:  # the service may have written there
            return True
        return inner.kind is not Kind.DATA and os.path.exists(inner.path)

    @cached_property
    def _sources(self) -> dict[Path, Source]:
        written = {mount.source for _, mount in self.mounts if not mount.read_only}
        sources = {}
        for _, mount in sorted(self.mounts, key=lambda pair: (pair[1].source, pair[1].written)):
            path, key = Path(mount.source), self._key(mount)
            sources[path] = Source(path, key, self._kind(path, key, is_written=mount.source in written))
        self._add_unwritten_data(sources)
        for source in list(sources.values()):  # data stays in its volume when the mount of the whole is removed
            for path, outer in zip(source.path.parents, map(str, PurePosixPath(source.key).parents), strict=False):
                if volume_for(outer) in self._existing:
                    sources.setdefault(path, Source(path, outer, Kind.DATA))
        return sources

    def _add_unwritten_data(self, sources: dict[Path, Source]) -> None:
        """A read-only directory beside the project's data is data too, such as that of an optional service."""
        data = [source.path for source in sources.values() if source.kind is Kind.DATA]
        for path, source in sources.items():
            parent = os.path.dirname(source.key)
            is_common_place = len(path.parent.parts) < 3 or _SYSTEM_PATH.fullmatch(parent) or parent in _COMMON_PLACES
            if source.kind is not Kind.HOST or is_common_place or self._must_be_on_host(path, source.key):
                continue
            is_inside_data = any(path.is_relative_to(other) for other in data)
            if not is_inside_data and any(other.parent == path.parent for other in data):
                sources[path] = Source(path, source.key, Kind.DATA)

    def _key(self, mount: Mount) -> str:
        if mount.written.startswith(("/", "~")) and not Path(mount.source).is_relative_to(self._root):
            return os.path.normpath(mount.written)
        return os.path.relpath(mount.source, self._project.directory)

    def _kind(self, path: Path, key: str, *, is_written: bool) -> Kind:
        # A file that was once missing has left a volume, which is a directory and cannot stand for it.
        is_project_file = path.is_relative_to(self._root) and os.path.isfile(path)
        is_shipped_file = _is_missing_file(path) and volume_for(key, shipped=True) in self._existing
        if volume_for(key) in self._existing and not (is_project_file or is_shipped_file):
            return Kind.DATA
        if not path.is_relative_to(self._root):
            return Kind.DATA if is_written and not self._must_be_on_host(path, key) else Kind.HOST
        if is_written and volume_for(key, shipped=True) in self._existing:
            return Kind.SHIPPED
        if is_written and self._holds_data(path):
            return Kind.DATA
        if os.path.isfile(path) and SECRET_NAME.search(path.name):
            return Kind.SECRET
        return Kind.SHIPPED if is_written else Kind.CONTENT

    def _must_be_on_host(self, path: Path, key: str) -> bool:
        """Whether the project's sandbox mounts it, or it is a file or belongs to the system."""
        allowed = self._target.allowances
        if self._target.own_sandbox and (allowed is None or allowed.covers(Allowances(readonly_paths=(str(path),)))):
            return True
        if any(path.is_relative_to(tree) or Path(tree).is_relative_to(path) for tree in _SYSTEM_TREES):
            return True
        is_file = os.path.isfile(path) or (_FILE_NAME.fullmatch(path.name) and not os.path.isdir(path))
        return bool(is_file or _SYSTEM_PATH.fullmatch(key))

    def _holds_data(self, path: Path) -> bool:
        """Whether a project directory is missing, empty, or was filled by a local run."""
        try:
            names = set(os.listdir(path))
            if names <= PLACEHOLDERS or _is_database(path, names):
                return True
        except OSError as error:
            return not isinstance(error, NotADirectoryError)
        ignored = ["git", "-C", str(self._root), "check-ignore", "--quiet", "--no-index", "--", f"{path}/"]
        return bool(shutil.which("git")) and subprocess.run(ignored, capture_output=True).returncode == 0
