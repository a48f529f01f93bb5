"""Released names of `manor.vagga` that manor no longer uses."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

from manor.vagga.image_store.buildah_storage import Sweep
from manor.vagga.inputs.docker_engine import tagged_build

BLOCK_BYTES: Final = 1 << 20


def build_image(arguments: Sequence[str], secret_values: Iterable[str], to: Path) -> None:
    """Run `docker buildx build`, and export the image to a new directory. The engine keeps only its build cache."""
    with tagged_build(arguments, secret_values, to):
        pass


def delete_images(cache: Path, job: Path, images: Sequence[str]) -> None:
    """Delete cached steps. `job` is ignored."""
    Sweep(cache, images).run()
