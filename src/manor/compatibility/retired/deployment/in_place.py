"""The steps of a deployment from when a release was edited in place.

A later release has the same names with frozen results, so only the older import paths lead here.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from dataclasses import is_dataclass
from pathlib import Path
from typing import Any, Final

from manor.compatibility.retired.deployment import assembly, compose_deployment, forms
from manor.compatibility.retired.deployment.released_types import Release, overwrite
from manor.delivery.progress import Display
from manor.deployment.assemble import architectures, from_images
from manor.deployment.assemble.image_files import ReadFiles, read_image_files
from manor.deployment.manifest import ProjectRole
from manor.deployment.plan import guarantees
from manor.deployment.runs import setup_release
from manor.model.release import ReleaseSpec


def release_of(directory: Path, name: str, role: ProjectRole) -> Any:
    return Release.of(from_images.release_of(directory, name, role))


class ComposeDeployment(compose_deployment.ComposeDeployment):
    def build_release(
        self, build: Callable[[], ProjectRole], display: Display, read_files: ReadFiles = read_image_files
    ) -> Any:
        return Release.of(super().build_release(build, display, read_files))


_IN_PLACE: Final[dict[object, object]] = {
    compose_deployment.ComposeDeployment: ComposeDeployment,
    from_images.release_of: release_of,
}
_READER_OF_ANNOTATION: Final[dict[object, Callable[[Any], Any]]] = {
    "ReleaseSpec": ReleaseSpec.read,
    "ReleaseSpec | None": ReleaseSpec.read,
    "RoleInfo": forms.as_role_info,
    "RoleInfo | None": forms.as_role_info,
    "Update | None": forms.as_update,
    "Mapping[str, RoleInfo]": forms.as_role_infos,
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


record_architecture = with_released_types(architectures.record_architecture)
record_if_rebuilt = with_released_types(architectures.record_if_rebuilt)
record_image_sources = with_released_types(assembly.record_image_sources)
record_shown = with_released_types(guarantees.record_shown)
restrict_release = with_released_types(setup_release.restrict_release)
