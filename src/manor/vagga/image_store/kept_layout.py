"""The OCI layout to which a builder exports. It keeps the last build's layers, so that only new ones are written.

The layers of base images need no export at all, because they were downloaded. skopeo skips a blob whose file exists,
so empty files take their places during the export, and the downloads afterwards.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

from manor.host.kernel.files import remove_tree
from manor.vagga.image_store.oci_layout import BLOBS, link_image, substitute_layers
from manor.vagga.image_store.store import refuse_link


class KeptLayout:
    """Create it before the export, while holding a lock on the directory. `known` are the last build's blobs."""

    def __init__(self, directory: Path, *, is_fresh: bool) -> None:
        self.directory = directory
        for path in (directory, directory / "blobs", directory / BLOBS):
            refuse_link(path)
        for path in [directory] if is_fresh else set(directory.glob("*")) - {directory / "blobs"}:
            remove_tree(path)
        for blob in list((directory / BLOBS).glob("*")):
            if blob.lstat().st_size == 0:  # a placeholder from a failed build
                remove_tree(blob)
        self.known = {blob.name for blob in (directory / BLOBS).glob("*")}
        self._downloads: Mapping[str, Path] = {}

    def skip_layers(self, downloads: Mapping[str, Path]) -> None:
        """Keep skopeo from exporting these `gzipped_layers`."""
        self._downloads = downloads
        (self.directory / BLOBS).mkdir(parents=True, exist_ok=True)
        for diff_id in downloads.keys() - self.known:
            (self.directory / BLOBS / diff_id).touch(exist_ok=False)

    def take_image(self, architecture: str | None, to: Path, config: bytes | None = None) -> list[Path]:
        """Link the exported image into a new directory, drop all other blobs, and return its new files."""
        refuse_link(self.directory)
        link_image(self.directory, architecture, config, to)
        new_files = [blob for blob in to.iterdir() if blob.name not in {*self.known, *self._downloads}]
        substitute_layers(to, self._downloads)
        self._drop_others(to)
        return new_files

    def link_known(self, name: str, to: Path) -> bool:
        """Link a blob of the last build into a directory. Returns False if there is none of that name."""
        if name not in self.known:
            return False
        refuse_link(self.directory / BLOBS / name)
        os.link(self.directory / BLOBS / name, to / name)
        return True

    def keep_image(self, image: Path) -> None:
        """Keep the blobs of an image that was exported elsewhere, in the `dir:` format, and drop all others."""
        (self.directory / BLOBS).mkdir(parents=True, exist_ok=True)
        for name in set(os.listdir(image)) - self.known - {"manifest.json"}:
            os.link(image / name, self.directory / BLOBS / name)
        self._drop_others(image)

    def _drop_others(self, image: Path) -> None:
        for name in set(os.listdir(self.directory / BLOBS)) - set(os.listdir(image)):
            remove_tree(self.directory / BLOBS / name)
