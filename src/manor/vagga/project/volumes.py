"""The volume types. Each is a struct that describes its mounts; to add one, list it in `VOLUMES`."""

from __future__ import annotations

import os
from functools import reduce
from operator import or_
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Final, Literal, Protocol, TypeAlias

import msgspec

from manor.config.units import Mode, Pattern, Range, Size
from manor.host.container.plan import Mount, Source
from manor.vagga.inputs.path_rules import InsidePath, ProjectPath
from manor.vagga.steps.step import Problems

Id = Annotated[int, Range(0, 2**32 - 2)]
Name = Annotated[str, Pattern("[A-Za-z0-9_][A-Za-z0-9._-]*", "write letters, digits, `.`, `-` and `_`")]


class Sources(Protocol):
    """Resolves volumes to host directories. Each method raises SetupError if the source is missing."""

    def bound(self, path: str) -> tuple[Literal["device", "writable", "read-only"], Source]:
        """Resolve `/work/...` or `/volumes/NAME/...` to the most permissive mount kind and its source."""
        ...

    def cache(self, name: str) -> Source:
        """A directory of the cache."""
        ...

    def persistent(self, volume: Persistent) -> Source:
        """A persistent volume."""
        ...

    def image(self, container: str) -> Source:
        """The root of another container's image."""
        ...

    def snapshot(self, container: str | None, path: str) -> Source:
        """A private writable view of a directory of an image."""
        ...

    def nothing(self) -> Source:
        """An empty directory that every user may list."""
        ...


class Volume(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """One entry of `volumes:`."""

    def mounts(self, at: str, sources: Sources) -> list[Mount]:
        """Return the mounts in order, starting with the one at `at`."""
        raise NotImplementedError


class Subdirectory(msgspec.Struct, frozen=True, kw_only=True):
    """A directory in a new tmpfs."""

    mode: Annotated[Mode, Range(0, 0o1777)] = 0o755


class Tmpfs(Volume, frozen=True, kw_only=True):
    """A new in-memory file system for each run."""

    size: Annotated[Size, Range(1)] = 100 << 20
    mode: Annotated[Mode, Range(0, 0o1777)] = 0o1777
    subdirs: dict[ProjectPath, Subdirectory] = {}
    files: dict[ProjectPath, str | None] = {}

    def __problems__(self) -> Problems:
        for path in self.files:
            parent = os.path.dirname(path)
            if parent and parent not in self.subdirs:
                yield ("files", path), f"`{path}` has no directory; add `{parent}` to `subdirs`"

    def mounts(self, at: str, sources: Sources) -> list[Mount]:
        return [
            ("tmpfs", None, at, self.mode, self.size),
            *(("directory", None, f"{at}/{path}", made.mode, 0) for path, made in sorted(self.subdirs.items())),
            *(("file", text or "", f"{at}/{path}", 0o644, 0) for path, text in self.files.items()),
        ]


class BindRW(Volume, frozen=True, kw_only=True):
    """A bind mount of a project path, or of a file, directory or device in `external-volumes`."""

    content: ClassVar[str] = "path"

    path: InsidePath

    def mounts(self, at: str, sources: Sources) -> list[Mount]:
        kind, source = sources.bound(self.path)
        return [(kind, source, at, 0, 0)]


class BindRO(BindRW, frozen=True, kw_only=True):
    """A read-only bind mount."""

    def mounts(self, at: str, sources: Sources) -> list[Mount]:
        kind, source = sources.bound(self.path)
        return [("device" if kind == "device" else "read-only", source, at, 0, 0)]


class CacheDir(Volume, frozen=True, kw_only=True):
    """A cache directory, shared by name."""

    content: ClassVar[str] = "name"

    name: Name

    def mounts(self, at: str, sources: Sources) -> list[Mount]:
        return [("writable", sources.cache(self.name), at, 0, 0)]


class Empty(Volume, frozen=True, kw_only=True):
    """Hides a directory's content."""

    def mounts(self, at: str, sources: Sources) -> list[Mount]:
        return [("read-only", sources.nothing(), at, 0, 0)]


class Snapshot(Volume, frozen=True, kw_only=True):
    """A writable, temporary copy of that directory in this or another container's image."""

    content: ClassVar[str] = "container"
    content_or_mapping: ClassVar[bool] = True

    container: str | None = None

    def mounts(self, at: str, sources: Sources) -> list[Mount]:
        return [("device", sources.snapshot(self.container, at), at, 0, 0)]


class OtherImage(Volume, frozen=True, kw_only=True, tag="Container"):
    """Another container's image, read-only."""

    content: ClassVar[str] = "container"

    container: str

    def mounts(self, at: str, sources: Sources) -> list[Mount]:
        return [("read-only", sources.image(self.container), at, 0, 0)]


class Persistent(Volume, frozen=True, kw_only=True):
    """A directory that is kept between runs, shared by name."""

    content: ClassVar[str] = "name"
    content_or_mapping: ClassVar[bool] = True

    name: Name
    owner_uid: Id = 0
    owner_gid: Id = 0
    init_command: str | None = None

    def mounts(self, at: str, sources: Sources) -> list[Mount]:
        return [("writable", sources.persistent(self), at, 0, 0)]


VOLUMES: Final[tuple[type[Any], ...]] = (
    Tmpfs, BindRW, BindRO, CacheDir, Empty, Snapshot, OtherImage, Persistent,
)  # fmt: skip
DEFAULTS: Final[dict[str, Volume]] = {
    "/tmp": Tmpfs(),
    "/run": Tmpfs(mode=0o755, subdirs={"shm": Subdirectory(mode=0o1777)}),
}

if TYPE_CHECKING:
    AnyVolume: TypeAlias = Volume
else:
    AnyVolume = reduce(or_, VOLUMES)
