"""The service map as the master sees it, for `depends-on`."""

from __future__ import annotations

import contextlib
from pathlib import Path

from manor.host.lithos_files.service_map_file import read_service_map, standby_path
from manor.model.network.service_map import ServiceMap


class CachedServiceMap:
    """Reads the map again when its file has changed. The network watcher reports one that is invalid."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._stamp: tuple[int, int, int] | None = None
        self._map = ServiceMap(version=1)

    def read(self) -> ServiceMap:
        with contextlib.suppress(OSError, ValueError):
            standby = standby_path(self._path)
            path = standby if standby.exists() else self._path
            found = path.stat()
            if (stamp := (found.st_ino, found.st_mtime_ns, found.st_size)) != self._stamp:
                self._stamp = stamp
                self._map = read_service_map(path)
        return self._map
