"""Inspect the generated `!Image` and `!Dockerfile` steps before vagga runs them."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from manor.compose.parser.model import Data
from manor.compose.yaml_output import Tagged
from manor.config.dialect import MIB
from manor.config.errors import ManorError
from manor.config.files import decode_text, read_at_most
from manor.vagga.inputs.dockerfile_syntax import BuildSetting, ParsedDockerfile, read_dockerfile
from manor.vagga.inputs.image_references import image_reference

BUILT_CONTEXTS: Final = "built-contexts"


class Source(NamedTuple):
    reference: str
    architecture: str | None


def parse_dockerfile(options: Data, root: Path, builder_architecture: str | None = None) -> ParsedDockerfile | None:
    """Return a step's Dockerfile as vagga reads it, or None if it is missing, which the build reports."""
    try:
        text = options.get("text") or decode_text(read_at_most(root / options["path"], MIB))
    except (KeyError, OSError, ManorError):
        return None
    contexts = (options.get(kind, ()) for kind in ("contexts", "image-contexts", BUILT_CONTEXTS))
    setting = BuildSetting(options.get("architecture") or builder_architecture, builder_architecture, *contexts)
    return read_dockerfile(text, "Dockerfile", options.get("target"), options.get("args", {}), setting)


def dockerfiles_of(options: Data) -> Iterator[Data]:
    """Yield the options of a `!Dockerfile`, and of all those that it builds first."""
    yield options
    for step in options.get(BUILT_CONTEXTS, {}).values():
        yield from dockerfiles_of({"architecture": options.get("architecture"), **step.value})


def image_sources(step: Tagged, root: Path, builder_architecture: str | None = None) -> list[Source]:
    """Return the existing images that a step is made from. A builder without an architecture is this machine."""
    architecture = step.value.get("architecture")
    if step.tag == "Image":
        return [Source(step.value["reference"], architecture)]
    sources = []
    for options in dockerfiles_of(step.value):
        parsed = parse_dockerfile(options, root, builder_architecture)
        for image in parsed.images if parsed else ():
            if image.name not in options.get(BUILT_CONTEXTS, {}):
                name = options.get("image-contexts", {}).get(image.name, image.name)
                sources.append(Source(image_reference(name), image.architecture or architecture))
    return list(dict.fromkeys(sources))
