"""The mutable `Release`, whose document released programs edit."""

from __future__ import annotations

import copy
import dataclasses
import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from manor.compatibility.retired import release_readers
from manor.compatibility.retired.deployment import forms
from manor.deployment.manifest import ProjectRole
from manor.deployment.release import BuiltRelease
from manor.model.overtaking import Checked
from manor.model.release import ReleaseSpec


@dataclass
class Release:
    """The released form of `BuiltRelease`. It stands in for one, and each step changes it in place."""

    name: str
    role: ProjectRole
    image: Path
    image_name: str
    metadata: dict[str, Any]
    version: str = ""
    begun: float = field(default_factory=time.monotonic)
    other_images: dict[str, Path] = field(default_factory=dict)
    explain: Any = None
    mounted: dict[str, dict[str, Path]] = field(default_factory=dict)
    adopted: set[str] = field(default_factory=set)
    deliver_images: Any = None
    hazards: tuple[str, ...] = ()
    has_new_needs: bool = False
    orphans: Sequence[str] = ()
    _sources: dict[Any, Any] = field(default_factory=dict, repr=False, compare=False)
    _configs: dict[Any, Any] = field(default_factory=dict, repr=False, compare=False)
    replaces: Checked | None = field(default=None, kw_only=True)
    unused_images: Collection[str] = field(default=(), kw_only=True)

    compose = property(lambda self: self.explain)
    node_build = property(lambda self: forms.as_node_build(self.deliver_images))
    sandbox = BuiltRelease.sandbox
    source_of = BuiltRelease.source_of
    images = BuiltRelease.images
    layers = BuiltRelease.layers
    root_of = BuiltRelease.root_of
    read_config = BuiltRelease.read_config
    built = BuiltRelease.built
    times_of = BuiltRelease.times_of
    require_runnable = BuiltRelease.require_runnable
    contents = release_readers.contents
    with_daemons = BuiltRelease.with_daemons

    @classmethod
    def of(cls, release: BuiltRelease) -> Any:
        if not isinstance(release, BuiltRelease):
            return release
        fields = {field.name: getattr(release, field.name) for field in dataclasses.fields(release)}
        del fields["compose"], fields["node_build"]
        fields.update(explain=forms.explain_of(release), deliver_images=forms.deliver_images.__get__(release))
        return cls(metadata=copy.deepcopy(fields.pop("spec").document), **fields)

    @property
    def spec(self) -> ReleaseSpec:
        return ReleaseSpec.read(copy.deepcopy(self.metadata))

    def with_spec(self, spec: ReleaseSpec) -> Release:
        overwrite(self.metadata, spec.document)
        return self

    def with_version(self, version: str) -> Release:
        self.version = version
        return self


def overwrite(document: dict[str, Any], changed: Mapping[str, Any]) -> None:
    """Make a document equal to another. Its mappings stay the same objects, because the caller may hold them."""
    for key in document.keys() - changed.keys():
        del document[key]
    for key, value in changed.items():
        if isinstance(value, dict) and isinstance(document.get(key), dict):
            overwrite(document[key], value)
        else:
            document[key] = value
