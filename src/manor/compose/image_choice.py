"""Choose between `image` and `build` for a service that has both.

A deployment is Compose's `up --build`, so it builds. The published image is used if `pull_policy` asks for it, or if
there is nothing to build from. Only a policy that refreshes, or `--pull`, replaces an image that was built.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection
from dataclasses import dataclass, replace

from manor.compose.images import LOCAL_TRANSPORTS, dockerfile_of
from manor.compose.parser.model import Diagnostics, Project
from manor.compose.pull_policy import refresh_period
from manor.compose.service import Service
from manor.compose.spec import UNUSED_BUILD


@dataclass(frozen=True, kw_only=True)
class KnownImages:
    """What the choice depends on besides the file."""

    built: Collection[str] = ()  # the services that run an image of their `build`
    pulled: Collection[str] = ()  # the published images that run
    refresh: bool = False  # `--pull`
    pull_problem: Callable[[str], str | None] = lambda _image: None  # asks the image's registry


def choose_images(project: Project, known: KnownImages, diagnostics: Diagnostics) -> Project:
    """Return the project without the `build` of those services that use their published image."""
    services = {}
    for name, data in project.data["services"].items():
        if _uses_published_image(Service(name, project, diagnostics), known):
            services[name] = {UNUSED_BUILD if key == "build" else key: value for key, value in data.items()}
    if not services:
        return project
    return replace(project, data=project.data | {"services": project.data["services"] | services})


def _uses_published_image(service: Service, known: KnownImages) -> bool:
    spec = service.spec
    if spec.build is None or not spec.image or spec.pull_policy in ("build", "never"):
        return False
    stays_built = service.name in known.built and not (spec.pull_policy and known.refresh)
    if stays_built and refresh_period(service) is None:
        _say_that_it_is_built(service)
        return False
    if spec.build.dockerfile_inline is None and not os.path.isfile(dockerfile_of(spec.build)):
        if (
            not spec.pull_policy and "/" not in spec.image
        ):  # a local name, which a registry may have for another program
            return False
        service.warn(("build",), f"there is no Dockerfile here, so {spec.image} is pulled; remove `build`")
        return True
    if not spec.pull_policy:
        _say_that_it_is_built(service)
        return False
    is_known = spec.image in known.pulled or spec.image.startswith(LOCAL_TRANSPORTS)
    if not is_known and (problem := known.pull_problem(spec.image)):
        service.warn(("image",), f"{spec.image} is built, because it cannot be pulled: {problem}")
        return False
    service.warn(("build",), f"{spec.image} is pulled, as `pull_policy` says; to build it, write `pull_policy: build`")
    return True


def _say_that_it_is_built(service: Service) -> None:
    spec = service.spec
    if spec.pull_policy or "/" in spec.image:
        policy = "" if spec.pull_policy else "write `pull_policy: missing` and "
        remedy = f"confirm that with `pull_policy: build`, or for the published image {policy}pass --pull once"
        service.warn(("image",), f"{spec.image} is built here, not pulled; {remedy}")
