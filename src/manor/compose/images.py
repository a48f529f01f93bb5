"""Translate `image` and `build` into vagga containers."""

from __future__ import annotations

import os
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import msgspec

from manor.compose.build_access import access_options
from manor.compose.parser.model import Data, Project
from manor.compose.parser.resolve import shown_path
from manor.compose.service import Service
from manor.compose.spec import Build
from manor.compose.yaml_output import Tagged, given
from manor.config.dialect import MIB
from manor.config.errors import ManorError
from manor.config.files import read_at_most
from manor.vagga.inputs.dockerfile_syntax import ParsedDockerfile
from manor.vagga.inputs.dockerignore import DockerIgnore
from manor.vagga.inputs.image_references import without_ignored_tag

VAGGA_PREFIX: Final = "vagga:"
LOCAL_TRANSPORTS: Final = ("oci:", "oci-archive:", "docker-archive:")


def project_root(project: Project) -> Path:
    """Return the directory that vagga works in: the project's, or the parent that holds all its build contexts."""
    directories = [str(project.directory)]
    for service in project.spec.services.values():
        if (build := service.build) and os.path.isabs(build.context):
            directories += [build.context, os.path.dirname(_dockerfile(build))]
            directories += filter(os.path.isabs, build.additional_contexts.values())
    return Path(os.path.commonpath(directories))


def base_containers(services: Iterable[Service], root: Path) -> tuple[dict[str, Data], dict[str, str]]:
    """Return one container for each distinct image or build, and the container's name for each service."""
    services = sorted(services, key=lambda service: service.name)
    builders = {one.spec.image: one for one in services if one.spec.build and one.spec.image}
    containers: dict[str, Data] = {}
    names, by_step = {}, dict[str, str]()
    for service in services:
        image = service.spec.image
        source = service if service.spec.build else builders.get(image, service)  # another service may build its image
        build = source.spec.build
        if build is None and image.startswith(VAGGA_PREFIX):
            if not (root / "vagga.yaml").exists():
                service.error(("image",), f"`{image}` needs {shown_path(root / 'vagga.yaml')}; run `vagga _new`")
            names[service.name] = image.removeprefix(VAGGA_PREFIX)
            continue
        step = _pull(service, image, root) if build is None else _build(source, build, root)
        name = names[service.name] = by_step.setdefault(repr(step), f"{service.project.name}-{service.name}-base")
        containers[name] = {"setup": [step], "auto-clean": True}
    return containers, names


def _pull(service: Service, image: str, root: Path) -> Tagged:
    reference = without_ignored_tag(f"docker://{image}")
    if image.startswith(LOCAL_TRANSPORTS):
        transport, _, path = image.partition(":")
        reference = f"{transport}:{os.path.relpath(service.project.directory / path, root)}"
    return Tagged("Image", given({"reference": reference, **_import_options(service)}))


def _build(service: Service, build: Build, root: Path) -> Tagged:
    inline = build.dockerfile_inline
    if not os.path.isabs(build.context):
        service.error(("build",), "a remote build context is not supported; clone it into the project")
    elif inline is None and not os.path.isfile(_dockerfile(build)):
        service.error(("build",), f"{shown_path(_dockerfile(build))} does not exist; check `context` and `dockerfile`")
    options = {
        "path": None if inline else os.path.relpath(root / _dockerfile(build), root),
        "text": inline,
        "context": os.path.relpath(root / build.context, root),
        "target": build.target or None,
        "args": build.args,
    }
    return Tagged("Dockerfile", given(options | access_options(service, build, root) | _import_options(service)))


def _import_options(service: Service) -> Data:
    """`manor up` runs this image as it is, so it must have no file of manor's. A deployment adds its own config."""
    return {"architecture": service.target.architecture, "lithos-config": False}


def copies_dotenv(build: Build | Data) -> bool:
    """Whether the build would put .env into the image."""
    return copies_file(build if isinstance(build, Build) else msgspec.convert(dict(build), Build), ".env")


def copies_file(build: Build, name: str) -> bool:
    """Whether a COPY or ADD would put this file of the build context into the final image."""
    context, dockerfile = Path(build.context), _dockerfile(build)
    ignore = next(filter(os.path.isfile, (Path(f"{dockerfile}.dockerignore"), context / ".dockerignore")), None)
    try:
        text = build.dockerfile_inline or _read(Path(dockerfile))
        return (
            (context / name).is_file()
            and DockerIgnore(_read(ignore) if ignore else "").takes(name, is_directory=False)
            and ParsedDockerfile(text, dockerfile, build.target or None, build.args).copies_file(name)
        )
    except (OSError, ManorError):  # the build reports it
        return False


def _read(file: Path) -> str:
    return read_at_most(file, MIB).decode("utf-8-sig", errors="replace")


def _dockerfile(build: Build) -> str:
    return str(os.path.normpath(os.path.join(build.context, build.dockerfile)))
