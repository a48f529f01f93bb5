"""The vagga steps that the compiler writes, and the images that they are made from.

vagga's own structs import its builders, which an unchanged project does not need. The fields are in the order in which
they are written.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, ClassVar, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from manor.config.dialect import MIB
from manor.config.errors import ManorError
from manor.config.files import decode_text, read_at_most
from manor.deploy.compose.yaml_output import as_document
from manor.vagga.inputs.dockerfile_syntax import BuildSetting, ParsedDockerfile, read_dockerfile
from manor.vagga.inputs.image_digests import PulledImage
from manor.vagga.inputs.image_references import image_reference
from manor.vagga.steps.image_overrides import ImageConfig


class Source(NamedTuple):
    reference: str
    architecture: str | None


class ContainerStep(Struct, frozen=True, tag="Container"):
    written_as: ClassVar = "container"
    container: str


class EnsureDirStep(Struct, frozen=True, tag="EnsureDir"):
    written_as: ClassVar = "path"
    path: str


class TextStep(Struct, frozen=True, tag="Text"):
    written_as: ClassVar = "files"
    files: dict[str, str]


class CopyStep(Struct, frozen=True, tag="Copy"):
    source: str
    path: str
    rules: Sequence[str] = ()
    no_default_rules: bool = False
    attributes: Mapping[str, str] = {}
    shared: bool = False


class ImageConfigStep(Struct, frozen=True, tag="ImageConfig"):
    """An option of a later part replaces that of an earlier one, and keeps its place."""

    written_as: ClassVar = "options"
    path: str
    parts: Sequence[ImageConfig]

    @property
    def options(self) -> dict[str, Any]:
        return {"path": self.path} | dict(option for part in self.parts for option in as_document(part).value.items())


class ImageStep(Struct, tag="Image"):
    reference: str
    architecture: str | None = None
    lithos_config: bool = True
    pins: Sequence[PulledImage] = ()


class DockerfileStep(Struct, kw_only=True, tag="Dockerfile"):
    """Paths are relative to the project."""

    path: str | None = None
    text: str | None = None
    context: str
    target: str | None = None
    args: Mapping[str, str] = {}
    rebuild: str | None = None
    contexts: Mapping[str, str] = {}
    image_contexts: Mapping[str, str] = {}
    secrets: Mapping[str, str] = {}
    ssh: Mapping[str, str] = {}
    architecture: str | None = None
    lithos_config: bool = True
    built_contexts: Mapping[str, DockerfileStep] = {}
    pins: Sequence[PulledImage] = ()

    def parse(self, root: Path, builder_architecture: str | None = None) -> ParsedDockerfile | None:
        """Return the Dockerfile as vagga reads it, or None if it is missing, which the build reports."""
        if not self.text and not self.path:
            return None
        try:
            text = self.text or decode_text(read_at_most(root / str(self.path), MIB))
        except (OSError, ManorError):
            return None
        contexts = (self.contexts, self.image_contexts, self.built_contexts)
        setting = BuildSetting(self.architecture or builder_architecture, builder_architecture, *contexts)
        return read_dockerfile(text, "Dockerfile", self.target, self.args, setting)

    def with_dependencies(self) -> Iterator[DockerfileStep]:
        """Yield this step, and all those that it builds first."""
        yield self
        for step in self.built_contexts.values():
            yield from replace(step, architecture=self.architecture).with_dependencies()


BaseStep = ImageStep | DockerfileStep
GeneratedStep = BaseStep | ContainerStep | EnsureDirStep | TextStep | CopyStep | ImageConfigStep


def image_sources(step: BaseStep, root: Path, builder_architecture: str | None = None) -> list[Source]:
    """Return the existing images that a step is made from. A builder without an architecture is this machine."""
    if isinstance(step, ImageStep):
        return [Source(step.reference, step.architecture)]
    sources = []
    for dockerfile in step.with_dependencies():
        parsed = dockerfile.parse(root, builder_architecture)
        for image in parsed.images if parsed else ():
            if image.name not in dockerfile.built_contexts:
                name = dockerfile.image_contexts.get(image.name, image.name)
                sources.append(Source(image_reference(name), image.architecture or step.architecture))
    return list(dict.fromkeys(sources))
