"""Cache keys for what `RUN --mount` reads, which older buildah leaves out of its own.

The files of a mounted stage are not known before the build, so the key covers all that the stage is built from.
A download is not known either, so a stage that may have one is built first, and its id completes the key.

After a base image's `ONBUILD`, the key covers all inputs of the build.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from manor.vagga.inputs.context_reads import ContextPaths
from manor.vagga.inputs.dockerfile_syntax import BaseImage
from manor.vagga.inputs.file_digests import SelectedFile


def short_digest(*values: object) -> str:
    return hashlib.sha256(ascii(values).encode()).hexdigest()[:16]


def id_placeholder(stage: str) -> str:
    """Return the text that stands for a stage's id in a key, until that stage is built."""
    return f"-id-of-{stage}-"


@dataclass(slots=True)
class Dependencies:
    """What the files of a stage, an image or a mount depend on.

    Attributes:
        digest: covers instructions, variables, images and additional contexts.
        sources: patterns of the paths that are read from the main context.
        is_complete: false after something that vagga cannot follow, such as a download or an image's ONBUILD.
    """

    digest: str = ""
    sources: set[str] = field(default_factory=set)
    is_complete: bool = True

    def add(self, other: Dependencies) -> None:
        self.digest = short_digest(self.digest, other.digest)
        self.sources |= other.sources
        self.is_complete &= other.is_complete


@dataclass(frozen=True, slots=True)
class MountKeys:
    """The inputs of one build.

    Attributes:
        counted: the cache inputs of the `!Dockerfile` step.
        images: each base image, under its name in the Dockerfile and under that in buildah's storage.
        may_download: whether the build has inputs beyond these.
    """

    counted: Mapping[str, Any]
    context: Sequence[SelectedFile]
    images: Mapping[BaseImage, Dependencies]
    may_download: bool = False

    def of_image(self, image: BaseImage) -> Dependencies:
        """Return the dependencies of an image, or of the additional context that replaces it."""
        files = self.counted.get(f"context {image.name}")
        if files is not None:
            return Dependencies(short_digest(files))
        return self.images.get(image, Dependencies(is_complete=image.name == "scratch"))

    def key(self, mounted: Dependencies) -> str:
        """Return a key that changes whenever the mounted files may. In doubt, it covers all inputs of the build."""
        if not mounted.is_complete:
            return short_digest(self.counted, [image.digest for image in self.images.values()])
        reads = ContextPaths(mounted.sources, self.context)
        return short_digest(mounted.digest, [entry for entry in self.counted["files"] if entry[0] in reads])
