"""Show the upload of a release's images under the names that the user knows them by."""

from __future__ import annotations

from typing import Final

from manor.config.errors import name_first, visible
from manor.deploy.deployment.release import BuiltRelease
from manor.image_delivery.manifest import read_cached_hashes
from manor.image_delivery.progress import PERCENT_STEP, Display, QuietDisplay, is_live
from manor.image_delivery.source import shared_layers

_NAMES_MAX: Final = 3


def describe_image(release: BuiltRelease, name: str) -> str | None:
    """Return what to call one of a release's images or layers: the `image` of its Compose services, or their names."""
    names = set()
    part = ""
    is_layer = release.root_of(name) is None
    for service, record in sorted(release.spec.services.items()):
        root = release.root_of(record.image)
        if root is None or record.source is None:
            continue
        parts = list(shared_layers(root)) if is_layer else [record.image]
        if name not in parts:
            continue
        names.add(record.source.image or service)
        if len(parts) > 1 and not part:
            part = f", layer {parts.index(name) + 1} of {len(parts)}"
    if not names:
        return None
    return visible(name_first(sorted(names), _NAMES_MAX)) + part


def upload_display(display: Display, release: BuiltRelease, name: str) -> Display:
    """Return the display for the upload of one image or layer.

    A quiet display gets its progress, from 1 MiB on. Any other has a row for each node anyway.
    """
    if not isinstance(display, QuietDisplay):
        return display
    root = release.root_of(name) or release.layers()[name]
    size_mib = sum(size for size, _, _ in read_cached_hashes(root.parent / "files").values()) >> 20
    if not size_mib:
        return display
    return _UploadDisplay(display, release.name, f"{describe_image(release, name) or name} ({size_mib} MiB)")


class _UploadDisplay(QuietDisplay):
    """Sums up the nodes' progress in the project's row."""

    def __init__(self, display: QuietDisplay, project: str, title: str) -> None:
        super().__init__(display.inner)
        self.said_once = display.said_once
        self._project = project
        self._title = title
        self._percents: dict[str, int] = {}  # of the nodes that do not have the image yet

    def node(self, name: str, state: str, percent: int | None = None, error: str = "") -> None:
        super().node(name, state, percent, error)
        if error or state == "ready":
            self._percents.pop(name, None)
        elif percent is not None:
            self._percents[name] = percent
            self._show()

    def _show(self) -> None:
        least = min(self._percents.values())
        if not is_live(self.inner):
            least -= least % PERCENT_STEP
        nodes = next(iter(self._percents)) if len(self._percents) == 1 else f"{len(self._percents)} nodes"
        self.inner.node(self._project, f"uploading {self._title} to {nodes}: {least} %")
