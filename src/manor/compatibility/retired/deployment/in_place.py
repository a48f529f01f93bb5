"""The steps of a deployment from when a release was edited in place.

A later release has the same names with frozen results, so only the older import paths lead here.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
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
from manor.model.release import ReleaseSpec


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


def with_released_types(current: Any) -> Any:
    """Return a step in the form that works on documents. The tables' `forms` see to those that only read them."""
    return _IN_PLACE.get(current, current)
