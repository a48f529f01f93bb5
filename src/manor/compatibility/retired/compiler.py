"""The Compose compiler as it was released, when its release was a document that callers edited."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from manor.compose.bind_sources import BindSources
from manor.compose.compiler import CompiledProject, compile_release
from manor.compose.image_steps import BUILT_CONTEXTS, DockerfileStep
from manor.compose.images import copies_file
from manor.compose.mounts import Mounts
from manor.compose.orphans import with_orphans
from manor.compose.parser.model import Data, Diagnostics, Project
from manor.compose.service import KeyPath, Service, Target
from manor.compose.spec import Build
from manor.compose.yaml_output import Tagged
from manor.lithos.formats.container import ContainerConfig
from manor.model.release import ReleaseSpec
from manor.vagga.inputs.dockerfile_syntax import ParsedDockerfile

EMPTY_MOUNTS_KEY: Final = "empty_mounts"
SETUP_KEY: Final = "setup_services"


@dataclass(frozen=True)
class NativeProject:
    """The released form of `CompiledProject`, for which it can stand in."""

    name: str
    root: Path
    containers: dict[str, Data]
    release: Data
    images: dict[str, str]
    volumes: dict[str, Data] = field(default_factory=dict)
    mounts: dict[str, Mounts] = field(default_factory=dict, compare=False)
    configs: dict[str, ContainerConfig] = field(default_factory=dict, compare=False)
    sources: BindSources | None = field(default=None, compare=False)

    role = CompiledProject.role
    files = CompiledProject.files

    @classmethod
    def of(cls, compiled: CompiledProject) -> NativeProject:
        shared = {name: getattr(compiled, name) for name in cls.__dataclass_fields__ if name != "release"}
        return cls(release=dict(compiled.spec.document), **shared)

    @property
    def spec(self) -> ReleaseSpec:
        return ReleaseSpec.read(self.release)


def compile_project(project: Project, target: Target, diagnostics: Diagnostics) -> NativeProject:
    """Compile without the records that a deployment used to add afterwards."""
    compiled = compile_release(project, target, diagnostics)
    spec = compiled.spec.map_services(lambda _, record: replace(record, source=None, hostname=None))
    spec = replace(spec, project=None, container_format=1, encrypted=None, external_volumes=[])
    return NativeProject.of(replace(compiled, spec=spec))


def keep_orphans(release: Data, current: Data, orphans: dict[str, str]) -> None:
    kept = with_orphans(ReleaseSpec.read(release), ReleaseSpec.read(current), orphans).document
    for section in {"role", *orphans.values()} & release.keys():
        release[section].update(kept[section])


def parse_dockerfile(options: Data, root: Path, builder_architecture: str | None = None) -> ParsedDockerfile | None:
    return DockerfileStep.of(Tagged("Dockerfile", options)).parse(root, builder_architecture)


def dockerfiles_of(options: Data) -> Iterator[Data]:
    yield options
    for step in options.get(BUILT_CONTEXTS, {}).values():
        yield from dockerfiles_of({"architecture": options.get("architecture"), **step.value})


def copies_dotenv(build: Build | Data) -> bool:
    """Return whether the build would put .env into the image."""
    return copies_file(build if isinstance(build, Build) else msgspec.convert(dict(build), Build), ".env")


def _has_named_volume(self: Mounts) -> bool:
    options = (volume.value for volume in self.volumes.values() if volume.tag == "Volume")
    return any("name" in option and "ship" not in option for option in options)


has_named_volume = property(_has_named_volume)


def require_sandbox(self: Service, path: KeyPath, what: str, line: str, alternative: str = "remove it") -> None:
    """Refuse something that the default sandbox does not allow. Superseded by `require_allowance`."""
    if not self.target.own_sandbox:
        self.error(
            path,
            f"{what} is not allowed in the default sandbox; {alternative}, or have an administrator copy "
            f"/etc/lithos/default-sandbox.yaml to sandboxes/{self.project.name}.yaml and add `{line}`",
        )
