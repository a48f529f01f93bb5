"""The released builds, which call `meanwhile` unless the first image is ready at once."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from manor.compatibility.retired.deployment.forms import as_options
from manor.delivery.progress import Display, QuietDisplay
from manor.deployment.assemble.build_images import build_command, images_of, running_build
from manor.deployment.assemble.build_progress import BuildProgress
from manor.deployment.manifest import ProjectRole


def build_roles(
    options: Any,
    directory: Path,
    roles: Mapping[str, ProjectRole],
    display: Display,
    file: Path | None = None,
    meanwhile: Callable[[], None] = lambda: None,
) -> bool:
    if command := build_command(as_options(options), file):
        build(directory, images_of(roles), display, command, meanwhile)
    return True


def build(
    directory: Path,
    images: Sequence[str],
    display: Display,
    command: Sequence[str] = ("_build",),
    meanwhile: Callable[[], None] = lambda: None,
) -> None:
    with running_build(directory, images, display, command) as is_building:
        if is_building:
            meanwhile()


def shown_labels(display: Display, labels: Mapping[str, str]) -> dict[str, str]:
    """Return the labels of a build's containers, or none if the user has asked for details."""
    return dict(labels) if isinstance(display, QuietDisplay) else {}


def show_progress(display: Display, line: str) -> None:
    BuildProgress(display).show(line, None)
