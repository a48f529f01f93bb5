"""Where a database server was seen to keep its data. Nodes record and report this. No I/O."""

from __future__ import annotations

import posixpath
from pathlib import PurePosixPath

import msgspec


class Store(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The files from which a server loads its data.

    Attributes:
        engine: a name in `host/databases/engines.py`.
        volume: its name, or the mount point of a host directory.
        mounted: the directory of the node that the container mounts.
        directory: the data directory, relative to that.
        log: Redis's append-only file, relative to the data directory. Without one, Redis loads a snapshot.
    """

    engine: str
    volume: str
    mounted: str
    directory: str = "."
    log: str = ""

    @property
    def is_on_volume(self) -> bool:
        return not self.volume.startswith("/")

    @property
    def path(self) -> str:
        """The data directory on the node."""
        return posixpath.normpath(posixpath.join(self.mounted, self.directory))

    @property
    def source(self) -> PurePosixPath:
        """What the server loads, as `mounts.py` names it: `VOLUME/DIRECTORY`, or a path of the node."""
        loaded = self.log.partition("/")[0]
        if not self.is_on_volume:
            return PurePosixPath(self.path, loaded)
        return PurePosixPath(self.volume, self._inner_path(loaded))

    def _inner_path(self, name: str) -> str:
        _, is_named, subpath = f"{self.mounted}/".rpartition(f"/{self.volume}/")
        return posixpath.normpath(posixpath.join(subpath if is_named else "", self.directory, name))

    def describe(self, name: str = "", node: str = "") -> str:
        """Return where the data directory is, or a file in it. `node` is given if it is another one."""
        if not self.is_on_volume:
            return f"{posixpath.normpath(posixpath.join(self.path, name))} on {node or 'the node'}"
        inner = self._inner_path(name)
        volume = f"the volume `{self.volume}`{node and f' on {node}'}"
        return f"`{inner}` in {volume}" if inner != "." else volume


class Succession(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What only the leader knows about the data of a service whose new instance is about to start.

    Attributes:
        predecessors: the databases that the update removes while it adds this service, as in a rename.
        stores: node -> what the service, or those, last used there.
        may_start_empty: the user wants an empty database.
    """

    predecessors: tuple[str, ...] = ()
    stores: dict[str, tuple[Store, ...]] = {}
    may_start_empty: bool = False
