"""Inspect the generated `!Image` and `!Dockerfile` steps before vagga runs them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final, NamedTuple, Self

from manor.config.dialect import MIB
from manor.config.errors import ManorError
from manor.config.files import decode_text, read_at_most
from manor.deploy.compose.yaml_output import Tagged
from manor.vagga.inputs.dockerfile_syntax import BuildSetting, ParsedDockerfile, read_dockerfile
from manor.vagga.inputs.image_references import image_reference

BUILT_CONTEXTS: Final = "built-contexts"


class Source(NamedTuple):
    reference: str
    architecture: str | None


class DockerfileStep(NamedTuple):
    """The options of a `!Dockerfile` that say what it is built from. Paths are relative to the project."""

    path: str | None = None
    text: str | None = None
    context: str = "."
    target: str | None = None
    args: Mapping[str, str] = {}
    architecture: str | None = None
    contexts: Mapping[str, str] = {}
    image_contexts: Mapping[str, str] = {}
    built_contexts: Mapping[str, Tagged] = {}

    @classmethod
    def of(cls, step: Tagged, architecture: str | None = None) -> Self:
        """Read a generated step. One that is built for another step inherits its `architecture`."""
        options = {"architecture": architecture, **{key.replace("-", "_"): value for key, value in step.value.items()}}
        return cls._make(options.get(name, default) for name, default in cls._field_defaults.items())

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
            yield from self.of(step, self.architecture).with_dependencies()


def image_sources(step: Tagged, root: Path, builder_architecture: str | None = None) -> list[Source]:
    """Return the existing images that a step is made from. A builder without an architecture is this machine."""
    architecture = step.value.get("architecture")
    if step.tag == "Image":
        return [Source(step.value["reference"], architecture)]
    sources = []
    for dockerfile in DockerfileStep.of(step).with_dependencies():
        parsed = dockerfile.parse(root, builder_architecture)
        for image in parsed.images if parsed else ():
            if image.name not in dockerfile.built_contexts:
                name = dockerfile.image_contexts.get(image.name, image.name)
                sources.append(Source(image_reference(name), image.architecture or architecture))
    return list(dict.fromkeys(sources))
