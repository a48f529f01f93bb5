"""The Compose compiler as it was released, when its release was a document that callers edited."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from manor.compose.bind_sources import BindSources
from manor.compose.compiler import CompiledProject, compile_release
from manor.compose.mounts import Mounts
from manor.compose.orphans import with_orphans
from manor.compose.parser.model import Data, Diagnostics, Project
from manor.compose.service import Target
from manor.lithos.formats.container import ContainerConfig
from manor.model.release import ReleaseSpec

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
