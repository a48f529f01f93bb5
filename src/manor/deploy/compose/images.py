"""Translate `image` and `build` into vagga containers."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from manor.config.dialect import MIB
from manor.config.errors import ManorError
from manor.config.files import decode_text, read_at_most
from manor.deploy.compose.build_access import with_access
from manor.deploy.compose.generated import GeneratedContainer
from manor.deploy.compose.parser.model import Project
from manor.deploy.compose.parser.resolve import shown_path
from manor.deploy.compose.pull_policy import refresh_period
from manor.deploy.compose.service import Service
from manor.deploy.compose.spec import Build
from manor.deploy.compose.steps import DockerfileStep, ImageStep
from manor.vagga.inputs.dockerfile_syntax import BuildSetting, ParsedDockerfile, find_dockerfile, read_dockerfile
from manor.vagga.inputs.dockerignore import DockerIgnore
from manor.vagga.inputs.image_references import short_name, without_ignored_tag

SERVICE_PREFIX: Final = "service:"
# This is the limit for one image, counting each use.
BASE_BUILDS_MAX: Final = 8
VAGGA_PREFIX: Final = "vagga:"
LOCAL_TRANSPORTS: Final = ("oci:", "oci-archive:", "docker-archive:")


def project_root(project: Project) -> Path:
    """Return the directory that vagga works in: the project's, or the parent that holds all its build contexts."""
    directories = [str(project.directory)]
    for service in project.spec.services.values():
        build = service.build or service.unused_build
        if build and os.path.isabs(build.context):
            directories += [build.context, os.path.dirname(dockerfile_of(build))]
            directories += filter(os.path.isabs, build.additional_contexts.values())
    return Path(os.path.commonpath(directories))


def base_containers(services: Iterable[Service], root: Path) -> tuple[dict[str, GeneratedContainer], dict[str, str]]:
    """Return one container for each distinct image or build, and the container's name for each service."""
    services = sorted(services, key=lambda service: service.name)
    builders = _builders(services)
    containers: dict[str, GeneratedContainer] = {}
    names = {}
    by_step = dict[str, str]()
    for service in services:
        image = service.spec.image
        source = service if service.spec.build else builders.get(short_name(image), service)
        build = source.spec.build
        if build is None and image.startswith(VAGGA_PREFIX):
            if not (root / "vagga.yaml").exists():
                remedy = f"run `vagga _new`, and write its container's name after `{VAGGA_PREFIX}`"
                service.error(("image",), f"`{image}` needs {shown_path(root / 'vagga.yaml')}; {remedy}")
            names[service.name] = image.removeprefix(VAGGA_PREFIX)
            continue
        step = _pull(service, image, root) if build is None else _Builds(builders, root).step(source)
        # `manor up` runs this image as it is, so it must have no file of manor's. A deployment adds its own config.
        step.lithos_config = False
        name = names[service.name] = by_step.setdefault(repr(step), f"{service.project.name}-{service.name}-base")
        containers[name] = GeneratedContainer([step], auto_clean=True)
    return containers, names


def label_containers(containers: Mapping[str, str]) -> dict[str, str]:
    """Return what a build's output calls each container: its services. `containers` has that of each service."""
    users: dict[str, list[str]] = {}
    for service, container in sorted(containers.items()):
        users.setdefault(container, []).append(service)
    return {
        container: ", ".join(services) if len(services) <= 3 else f"{services[0]} and {len(services) - 1} more"
        for container, services in users.items()
    }


def _builders(services: Iterable[Service]) -> dict[str, Service]:
    """Return the services that have a build, by each name under which another one can use its result."""
    builders = {}
    for service in services:
        if service.spec.build or service.spec.unused_build:
            builders[f"{SERVICE_PREFIX}{service.name}"] = service
        if service.spec.build:
            builders |= dict.fromkeys(_tags(service), service)
    return builders


def _tags(service: Service) -> list[str]:
    image = service.spec.image or f"{service.project.name}-{service.name}"
    return [short_name(tag) for tag in (image, *(service.get("build.tags") or ()))]


def _check_inactive_builder(service: Service, key: str, image: str) -> None:
    for name, inactive in service.project.inactive.items():
        if inactive.get("build") and short_name(inactive.get("image", "")) == short_name(image):
            cause = f"{image} is pulled, because `{name}`, which builds it, is in an inactive profile"
            service.hazard((key,), cause, "give that service `scale: 0` instead")


class _Builds:
    """Makes the step for one image, with those of the services that it is built from inside it."""

    def __init__(self, builders: Mapping[str, Service], root: Path) -> None:
        self._builders = builders
        self._root = root
        self._count = 0

    def step(self, service: Service, dependents: tuple[str, ...] = ()) -> DockerfileStep:
        build = service.spec.build or service.spec.unused_build
        assert build is not None
        step = _dockerfile_step(service, build, self._root)
        chain = (*dependents, service.name)
        built = {}
        for name, base in self._bases(service, build, step).items():
            self._count += 1
            if base.name in chain:
                service.error(("build",), f"build cycle: {' -> '.join((*chain, base.name))}; use another base image")
            elif self._count > BASE_BUILDS_MAX:
                problem = f"`{chain[0]}` is built from more than {BASE_BUILDS_MAX} other services"
                service.error(("build",), f"{problem}; make them stages of one Dockerfile")
            else:
                built[name] = self.step(base, chain)
        # The outermost step passes its architecture on to the others.
        return replace(step, architecture=None if dependents else step.architecture, built_contexts=built)

    def _bases(self, service: Service, build: Build, step: DockerfileStep) -> dict[str, Service]:
        contexts = {short_name(name): source for name, source in build.additional_contexts.items()}
        for name, source in build.additional_contexts.items():
            if source.startswith(SERVICE_PREFIX) and source not in self._builders:
                problem = f"`{source.removeprefix(SERVICE_PREFIX)}` is not an active service with `build`"
                service.error(("build", "additional_contexts", name), f"{problem}; correct it, or pass `--profile`")
        built = [name for name, source in build.additional_contexts.items() if source.startswith(SERVICE_PREFIX)]
        # Only the names of built contexts matter to the parser.
        parsed = replace(step, built_contexts=dict.fromkeys(built, step)).parse(self._root)
        bases = {}
        for image in parsed.images if parsed else ():
            name = short_name(image.name)
            base = self._builders.get(contexts.get(name, name))
            if base is not None and (name in contexts or name not in _tags(service)):
                bases[image.name] = base
            elif name not in contexts:
                _check_inactive_builder(service, "build", image.name)
        return bases


def _pull(service: Service, image: str, root: Path) -> ImageStep:
    # This call reports an invalid policy.
    refresh_period(service)
    _check_inactive_builder(service, "image", image)
    if service.spec.pull_policy == "never" and not image.startswith(LOCAL_TRANSPORTS):
        problem = f"{image} is pulled all the same, unless your Docker engine or the cache has it"
        remedy = "to rule that out, write `image: docker-archive:FILE`, or else `pull_policy: missing`"
        service.hazard(("pull_policy",), problem, remedy)
    reference = without_ignored_tag(f"docker://{image}")
    if image.startswith(LOCAL_TRANSPORTS):
        transport, _, path = image.partition(":")
        reference = f"{transport}:{os.path.relpath(service.project.directory / path, root)}"
    return ImageStep(reference, service.target.architecture)


def _dockerfile_step(service: Service, build: Build, root: Path) -> DockerfileStep:
    inline = build.dockerfile_inline
    if not os.path.isabs(build.context):
        service.error(("build",), "a remote build context is not supported; clone it into the project")
    elif inline is None and not os.path.isfile(dockerfile_of(build)):
        service.error(
            ("build",), f"{shown_path(dockerfile_of(build))} does not exist; check `context` and `dockerfile`"
        )
    step = DockerfileStep(
        path=None if inline else os.path.relpath(root / dockerfile_of(build), root),
        text=inline,
        context=os.path.relpath(root / build.context, root),
        target=build.target or None,
        args=build.args,
        rebuild=service.target.run_id if build.no_cache else None,
        architecture=service.target.architecture,
    )
    return with_access(step, service, build, root)


def copies_file(build: Build, name: str) -> bool:
    """Return whether a COPY or ADD would put this file of the build context into the final image."""
    try:
        parsed, ignore = read_build(build)
    except (OSError, ManorError):
        # The build reports it.
        return False
    return Path(build.context, name).is_file() and ignore.takes(name, is_directory=False) and parsed.copies_file(name)


def read_build(build: Build) -> tuple[ParsedDockerfile, DockerIgnore]:
    """Return a build's Dockerfile and the filter of its context. Raises OSError and ManorError."""
    dockerfile = dockerfile_of(build)
    ignore_file = next(filter(os.path.isfile, (f"{dockerfile}.dockerignore", f"{build.context}/.dockerignore")), None)
    text = build.dockerfile_inline or _read(dockerfile)
    setting = BuildSetting(directories=build.additional_contexts)
    parsed = read_dockerfile(text, dockerfile, build.target or None, build.args, setting)
    return parsed, DockerIgnore(_read(ignore_file) if ignore_file else "")


def _read(file: str) -> str:
    return decode_text(read_at_most(Path(file), MIB))


def dockerfile_of(build: Build) -> str:
    return find_dockerfile(os.path.normpath(os.path.join(build.context, build.dockerfile)))
