"""The files of a build context that hold secrets, such as `.env`. A node has them only while the build runs."""

from __future__ import annotations

import os
import stat
import threading
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from manor.config.errors import ManorError
from manor.host.kernel.file_systems import sync_file_system
from manor.host.kernel.files import UNFINISHED, remove_tree, write_whole
from manor.model.path_names import is_relative_path
from manor.vagga.image_store.buildah_storage import Sweep

MARKER: Final = "has-private-files"  # beside the project, until they are erased


class PrivateFiles:
    """Those in a project's copy. If an earlier build was killed before it erased its own, the whole copy is deleted."""

    def __init__(self, project: Path) -> None:
        self._project = project
        self._marker = project.with_name(MARKER)
        self._files: Mapping[str, bytes] = {}
        self._lock = threading.Lock()
        if self._marker.exists():
            remove_tree(project)
            self._marker.unlink()

    def write(self, files: Mapping[str, bytes]) -> None:
        if not all(is_relative_path(os.fsencode(path)) for path in files):
            raise ManorError("a private file is outside of the project")
        self.erase()
        if files:
            write_whole(self._marker, b"", durable=True)
        self._files = files
        for path, content in files.items():
            write_whole(self._project / path, content)

    def erase(self) -> None:
        """Delete the files, vagga's copies of the context, and each cached step that has one of them under any name."""
        with self._lock:
            if not self._files:
                return
            for path in self._files:
                remove_tree(self._project / path)
            caches = self._project / ".vagga/.cache/buildah"
            for job in caches.glob(f"{UNFINISHED}*"):
                remove_tree(job)
            for cache in caches.glob("*/data"):
                sweep = Sweep(cache)
                sweep.run()
                Sweep(cache, sweep.images_with(self._has_copy)).run()
            self._marker.unlink()
            sync_file_system(self._project)  # the disk then discards the freed blocks
            self._files = {}

    def _has_copy(self, layer: Path) -> bool:
        if layer.parent.stat().st_mtime < self._marker.stat().st_mtime:  # an earlier build made it
            return False
        contents = set(filter(None, self._files.values()))
        sizes = set(map(len, contents))
        for directory, _, names in os.walk(layer):
            for path in (f"{directory}/{name}" for name in names):
                status = os.lstat(path)
                if stat.S_ISREG(status.st_mode) and status.st_size in sizes and Path(path).read_bytes() in contents:
                    return True
        return False
