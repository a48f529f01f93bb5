"""Choose between `image` and `build` for a service that has both.

A deployment builds by default. The published image is used if `pull_policy` asks for it, or if there is nothing to
build from. Only `--pull` replaces a build that runs, and a registry's failure never replaces a pulled image.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Callable, Collection

from msgspec import Struct
from msgspec.structs import replace

from manor.deploy.compose.images import LOCAL_TRANSPORTS, dockerfile_of
from manor.deploy.compose.parser.model import Diagnostics, Project
from manor.deploy.compose.pull_policy import refresh_period
from manor.deploy.compose.service import Service
from manor.deploy.compose.spec import UNUSED_BUILD
from manor.vagga.inputs.image_references import short_name


class KnownImages(Struct, frozen=True, kw_only=True):
    """What the choice depends on besides the file."""

    built: Collection[str] = ()  # the services that run an image of their `build`
    pulled: Collection[str] = ()  # those that run a published one
    refresh: bool = False  # `--pull`
    pull_problem: Callable[[str], str | None] = lambda _image: None  # asks the image's registry


def choose_images(project: Project, known: KnownImages, diagnostics: Diagnostics) -> Project:
    """Return the project without the `build` of those services that use their published image."""
    services = dict(project.data["services"])
    by_image = defaultdict(list)
    for name, spec in project.spec.services.items():
        if spec.build and spec.image:
            by_image[short_name(spec.image)].append(Service(name, project, diagnostics))
    pulling = [service.name for sharing in by_image.values() if _is_pulled(sharing, known) for service in sharing]
    for name in pulling:
        services[name] = {UNUSED_BUILD if key == "build" else key: value for key, value in services[name].items()}
    return replace(project, data=project.data | {"services": services}) if pulling else project


def _is_pulled(services: list[Service], known: KnownImages) -> bool:
    """Return whether an image is pulled rather than built. `services` are all that have a `build` for it."""
    if any(service.spec.pull_policy in ("build", "never") for service in services):
        return False
    deciding = min(services, key=lambda service: bool(service.spec.pull_policy))
    spec = deciding.spec
    assert spec.build is not None
    if any(service.name in known.built for service in services) and not (spec.pull_policy and known.refresh):
        if spec.pull_policy and refresh_period(deciding) is not None and not known.pull_problem(spec.image):
            remedy = "write `pull_policy: build`, or pass --pull once to run the published image"
            deciding.hazard(("pull_policy",), f"Docker would pull {spec.image}, but a build of it runs", remedy)
        else:
            _say_that_it_is_built(deciding)
        return False
    if spec.build.dockerfile_inline is None and not os.path.isfile(dockerfile_of(spec.build)):
        is_local_name = "/" not in spec.image  # a registry may have it for another program
        if is_local_name and not spec.pull_policy:
            return False
        deciding.warn(("build",), f"there is no Dockerfile here, so {spec.image} is pulled; remove `build`")
        return True
    if not spec.pull_policy:
        _say_that_it_is_built(deciding)
        return False
    must_pull = any(service.name in known.pulled for service in services) or spec.image.startswith(LOCAL_TRANSPORTS)
    if not must_pull and (problem := known.pull_problem(spec.image)):
        deciding.warn(("image",), f"{spec.image} is built, because it cannot be pulled: {problem}")
        return False
    return True


def _say_that_it_is_built(service: Service) -> None:
    spec = service.spec
    if spec.pull_policy or "/" in spec.image:
        policy = "" if spec.pull_policy else "write `pull_policy: missing` and "
        remedy = f"confirm that with `pull_policy: build`, or for the published image {policy}pass --pull once"
        service.warn(("image",), f"{spec.image} is built here, not pulled; {remedy}")
