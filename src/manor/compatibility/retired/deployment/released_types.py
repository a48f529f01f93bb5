"""Serve released programs, which pass and edit documents where this package now has frozen structs.

`imports.py` applies `with_released_types` to whatever such a program reaches by a deprecated path or name.
"""

from __future__ import annotations

import copy
import dataclasses
import functools
import inspect
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from manor.compatibility.retired import release_readers
from manor.compatibility.retired.deployment import forms
from manor.compatibility.retired.deployment.forms import as_role_info
from manor.deployment.manifest import ProjectRole
from manor.deployment.release import BuiltRelease
from manor.model.documents import convert_leniently
from manor.model.release import ReleaseSpec
from manor.model.responses import Update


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

    compose = property(lambda self: self.explain)
    node_build = property(lambda self: forms.as_node_build(self.deliver_images))
    sandbox = BuiltRelease.sandbox
    source_of = BuiltRelease.source_of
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
        _overwrite(self.metadata, spec.document)
        return self

    def with_version(self, version: str) -> Release:
        self.version = version
        return self


_DECODERS: Final[dict[str, Callable[[Any], Any]]] = {  # by a parameter's annotation
    "ReleaseSpec": ReleaseSpec.read,
    "ReleaseSpec | None": ReleaseSpec.read,
    "RoleInfo": as_role_info,
    "RoleInfo | None": as_role_info,
    "Update | None": lambda update: convert_leniently(update, Update) if isinstance(update, Mapping) else update,
    "Mapping[str, RoleInfo]": lambda roles: {name: as_role_info(role) for name, role in roles.items()},
}


@functools.cache
def with_released_types(current: Any) -> Any:
    """Return a function or class that accepts documents too. Most need no change, and are returned as they are."""
    if inspect.isclass(current):
        methods = {name: method for name, method in vars(current).items() if _needs_conversion(method)}
        if not methods or dataclasses.is_dataclass(current):
            return current
        return type(current.__name__, (current,), {name: _converting(method) for name, method in methods.items()})
    return _converting(current) if _needs_conversion(current) else current


def _needs_conversion(function: object) -> bool:
    if not inspect.isfunction(function):
        return False
    annotations = dict(function.__annotations__)
    return annotations.pop("return", None) == "BuiltRelease" or any(map(_DECODERS.get, annotations.values()))


def _converting(function: Callable[..., Any]) -> Callable[..., Any]:
    annotations = function.__annotations__

    @functools.wraps(function)
    def call(*arguments: Any, **keywords: Any) -> Any:
        bound = inspect.signature(function).bind(*arguments, **keywords)
        documents = [value for name, value in bound.arguments.items() if annotations.get(name) == "ReleaseSpec"]
        for name, value in bound.arguments.items():
            if annotations.get(name) in _DECODERS:
                bound.arguments[name] = _DECODERS[annotations[name]](value)
        result = function(*bound.args, **bound.kwargs)
        if isinstance(result, ReleaseSpec) and documents and isinstance(documents[0], dict):
            _overwrite(documents[0], result.document)
        return Release.of(result)

    return call


def _overwrite(document: dict[str, Any], changed: Mapping[str, Any]) -> None:
    """Make a document equal to another. Its mappings stay the same objects, because the caller may hold them."""
    for key in document.keys() - changed.keys():
        del document[key]
    for key, value in changed.items():
        if isinstance(value, dict) and isinstance(document.get(key), dict):
            _overwrite(document[key], value)
        else:
            document[key] = value
