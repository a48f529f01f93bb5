"""The steps of a deployment from when a release was edited in place.

A later release has the same names with frozen results, so only the older import paths lead here.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Mapping
from dataclasses import is_dataclass
from pathlib import Path
from typing import Any, Final

from manor.compatibility.retired.deployment import assembly, compose_deployment
from manor.compatibility.retired.deployment.released_types import Release, overwrite
from manor.delivery.progress import Display
from manor.deployment.assemble import architectures, from_images
from manor.deployment.assemble.image_files import ReadFiles, read_image_files
from manor.deployment.manifest import ProjectRole
from manor.deployment.plan import guarantees
from manor.deployment.runs import setup_release
from manor.model.documents import convert_leniently
from manor.model.release import ReleaseSpec
from manor.model.responses import RoleInfo, Update


def _editing(step: Callable[..., ReleaseSpec], parameter: str) -> Callable[..., ReleaseSpec]:
    """Return a step that also writes its result to the document that it is given as `parameter`."""

    @functools.wraps(step)
    def edit(*arguments: Any, **keywords: Any) -> ReleaseSpec:
        bound = inspect.signature(step).bind(*arguments, **keywords)
        given = bound.arguments[parameter]
        bound.arguments[parameter] = ReleaseSpec.read(given)
        changed = step(*bound.args, **bound.kwargs)
        if isinstance(given, dict):
            overwrite(given, changed.document)
        return changed

    return edit


record_architecture = _editing(architectures.record_architecture, "release")
record_if_rebuilt = _editing(architectures.record_if_rebuilt, "release")
record_image_sources = _editing(assembly.record_image_sources, "release")
record_shown = _editing(guarantees.record_shown, "metadata")
restrict_release = _editing(setup_release.restrict_release, "release")


def release_of(directory: Path, name: str, role: ProjectRole) -> Any:
    return Release.of(from_images.release_of(directory, name, role))


class ComposeDeployment(compose_deployment.ComposeDeployment):
    def build_release(
        self, build: Callable[[], ProjectRole], display: Display, read_files: ReadFiles = read_image_files
    ) -> Any:
        return Release.of(super().build_release(build, display, read_files))


_IN_PLACE: Final[dict[object, object]] = {
    architectures.record_architecture: record_architecture,
    architectures.record_if_rebuilt: record_if_rebuilt,
    assembly.record_image_sources: record_image_sources,
    compose_deployment.ComposeDeployment: ComposeDeployment,
    from_images.release_of: release_of,
    guarantees.record_shown: record_shown,
    setup_release.restrict_release: restrict_release,
}


def _lenient(into: type[Any]) -> Callable[[Any], Any]:
    return lambda value: convert_leniently(value, into) if isinstance(value, Mapping) else value


_READER_OF_ANNOTATION: Final[dict[object, Callable[[Any], Any]]] = {
    "ReleaseSpec": ReleaseSpec.read,
    "ReleaseSpec | None": ReleaseSpec.read,
    "RoleInfo": _lenient(RoleInfo),
    "RoleInfo | None": _lenient(RoleInfo),
    "Update | None": _lenient(Update),
    "Mapping[str, RoleInfo]": lambda roles: {name: _lenient(RoleInfo)(role) for name, role in roles.items()},
}


@functools.cache
def with_released_types(current: Any) -> Any:
    """Return a function or class that accepts documents where its annotations name structs. It may be a user's own."""
    if current in _IN_PLACE:
        return _IN_PLACE[current]
    if not inspect.isclass(current):
        return _converting(current) if _names_structs(current) else current
    methods = {name: _converting(method) for name, method in vars(current).items() if _names_structs(method)}
    return type(current.__name__, (current,), methods) if methods and not is_dataclass(current) else current


def _names_structs(function: object) -> bool:
    annotations = dict(function.__annotations__) if inspect.isfunction(function) else {}
    returned = annotations.pop("return", None)
    return returned == "BuiltRelease" or any(map(_READER_OF_ANNOTATION.get, annotations.values()))


def _converting(function: Callable[..., Any]) -> Callable[..., Any]:
    annotations = function.__annotations__

    @functools.wraps(function)
    def call(*arguments: Any, **keywords: Any) -> Any:
        bound = inspect.signature(function).bind(*arguments, **keywords)
        documents = [value for name, value in bound.arguments.items() if annotations.get(name) == "ReleaseSpec"]
        for name, value in bound.arguments.items():
            if read := _READER_OF_ANNOTATION.get(annotations.get(name)):
                bound.arguments[name] = read(value)
        result = function(*bound.args, **bound.kwargs)
        if isinstance(result, ReleaseSpec) and documents and isinstance(documents[0], dict):
            overwrite(documents[0], result.document)
        return Release.of(result)

    return call
