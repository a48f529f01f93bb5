"""Join a compiled project, or a role's release file, with its built images. `finish.py` is the next step."""

from __future__ import annotations

import contextlib
import posixpath
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from manor.config import nodes
from manor.config.dialect import VERWALTER
from manor.config.errors import ConfigError, Problem
from manor.config.loader import parse
from manor.config.plain_data import core_value
from manor.deploy.compose.compiler import CompiledProject, role_position
from manor.deploy.compose.parser.model import Diagnostics, Project
from manor.deploy.compose.ports import domains_on_image_port
from manor.deploy.compose.service import KeyPath, Service
from manor.deploy.compose.yaml_output import scalars_as_text
from manor.deploy.deployment.file_times import mounted_paths
from manor.deploy.deployment.manifest import FILE, ProjectRole
from manor.deploy.deployment.release import BuiltRelease, DeployFailed
from manor.host.lithos_files.container import DataVolume, ImagePath, Persistent, Readonly, SecretFile, Secrets
from manor.host.lithos_files.container_file import read_container
from manor.image_delivery.releases import read_release
from manor.image_delivery.source import find_source
from manor.model.declaration import Role
from manor.model.release import ReleaseSpec, ServiceRecord
from manor.model.rules.releases import declaration_problems, declared_role
from manor.model.volumes.mounts import HOST, VolumeMount, paths_overlap
from manor.vagga.image_store.location import find_store
from manor.vagga.steps.image_config import IMAGE_CONFIG, has_own_image_config
from manor.verwalter.query_check import promql_problems


def attach_images(project: Project, compiled: CompiledProject, role: ProjectRole) -> BuiltRelease:
    """Return a compiled project's release with the built images that `role` names. Raises DeployFailed, ConfigError."""
    spec = ReleaseSpec.read({**compiled.spec.document, "role": scalars_as_text(compiled.spec.role)})
    release = _with_images(compiled.root, compiled.name, role, spec)
    # Unlike the compiler's check, this one sees the orphans and the images' own volumes.
    try:
        problems = _role_problems(declared_role(spec.role, (), ()), release.require_runnable())
    except ConfigError as error:
        problems = [(problem.path, problem.text) for problem in error.problems]
    if problems:
        raise ConfigError([Problem(role_position(project, path), text) for path, text in problems])
    _require_lone_ports(project, release.spec)
    release = _with_host_readers(release)
    services = release.spec.services
    mounted = {
        services[name].image: mounted_paths(compiled.containers[container].setup, compiled.root)
        for name, container in compiled.images.items()
    }
    return replace(release, compose=project, mounted=mounted)


def _with_host_readers(release: BuiltRelease) -> BuiltRelease:
    """Add the read-only mounts of the host paths that a service writes to. They need the same node."""
    mounts = (mount for record in release.spec.services.values() for mount in record.volume_mounts.values())
    written = {mount.source for mount in mounts if mount.volume == HOST}

    def add(name: str, record: ServiceRecord) -> ServiceRecord:
        read = {
            posixpath.normpath(path): VolumeMount(volume=HOST, subpath=volume.path.strip("/"), read_only=True)
            for *_, config in release.built({name: record})
            for path, volume in config.volumes.items()
            if isinstance(volume, Readonly)
        }
        shared = {path: mount for path, mount in read.items() if paths_overlap([mount.source], written)}
        return replace(record, volume_mounts={**record.volume_mounts, **shared})

    return release.with_spec(release.spec.map_services(add)) if written else release


def _require_lone_ports(project: Project, spec: ReleaseSpec) -> None:
    """Raise ConfigError for a domain that takes its port from an image with none, or with several."""
    diagnostics = Diagnostics()
    for name in sorted(project.spec.services.keys() & spec.daemons.keys()):
        service = Service(name, project, diagnostics)
        ports = [port for port in spec.daemons[name].exposed_ports if port.endswith("/tcp")]
        if len(ports) != 1:
            cause = f"the image exposes {', '.join(ports[:5]) or 'no TCP port'}"
            for path, host in domains_on_image_port(service).items():
                service.error(path, f"cannot tell which port serves `{host}`, since {cause}; write `{host}:PORT`")
    diagnostics.raise_errors()


def release_of(directory: Path, name: str, role: ProjectRole) -> BuiltRelease:
    """Assemble the release of a role in manor.yaml from its built images. Raises DeployFailed, ConfigError."""
    image_name, image = _find_image(directory, name, role.image)
    document = {} if role.release is None else read_release(directory / role.release, image_name)
    declares = isinstance(document.get("role"), dict)
    if role.release is None or (declares and not document.keys() & {"daemons", "commands"}):
        document |= all_processes(find_source(image).root, image_name, name)
    release = _with_images(directory, name, role, ReleaseSpec.read(document))
    if not declares or role.release is None:
        return release
    declaration = read_declaration(directory / role.release, release.require_runnable())
    return release.with_spec(replace(release.spec, role=declaration))


def _with_images(directory: Path, name: str, role: ProjectRole, spec: ReleaseSpec) -> BuiltRelease:
    image_name, image = _find_image(directory, name, role.image)
    images = {process: _find_image(directory, name, reference) for process, reference in role.images.items()}
    release = BuiltRelease(name, role, image, image_name, spec, other_images=dict(images.values()))
    for process, (own_name, own_image) in images.items():
        spec = _with_own_image(spec, process, own_name, release.source_of(own_image).root)
    return release.with_spec(spec.map_services(partial(_with_volumes_and_ports, release)))


def _find_image(directory: Path, role: str, reference: str) -> tuple[str, Path]:
    image = directory / reference if "/" in reference else find_store(directory) / reference
    if not image.exists():
        raise DeployFailed(f"{role}: there is no image {image}; leave out --no-build, or name another in {FILE}")
    return find_source(image).name or image.name, image


def all_processes(root: Path, image_name: str, role: str = "image") -> dict[str, Any]:
    """Return a daemon or command for each file in the image's /config. A lone generated one is named after the role."""
    configs = {path.stem: f"/config/{path.name}" for path in sorted((root / "config").glob("*.yaml"))}
    if not configs:
        raise DeployFailed(f"{image_name}: there is no /config/*.yaml in the image, which says how to run it")
    own = {name: config for name, config in configs.items() if config != IMAGE_CONFIG or has_own_image_config(root)}
    processes: dict[str, Any] = {}
    for name, config in (own or {role: IMAGE_CONFIG}).items():
        processes.setdefault(_kind(root, config), {})[name] = {"config": config, "image": image_name}
    return processes


def _kind(root: Path, config: str) -> str:
    return "commands" if read_container(root, config).value.kind == "Command" else "daemons"


def _with_own_image(spec: ReleaseSpec, name: str, image_name: str, root: Path) -> ReleaseSpec:
    """Give a daemon or command an image of its own, and add it to the release if it is not listed."""
    only_generated = not (root / f"config/{name}.yaml").exists() and (root / IMAGE_CONFIG[1:]).exists()
    config = IMAGE_CONFIG if only_generated else f"/config/{name}.yaml"
    record = spec.services.get(name, ServiceRecord())
    record = replace(record, image=image_name, config=record.config or config)
    if name in spec.commands or (name not in spec.daemons and _kind(root, config) == "commands"):
        return replace(spec, commands={**spec.commands, name: record})
    return replace(spec, daemons={**spec.daemons, name: record})


def _with_volumes_and_ports(release: BuiltRelease, name: str, record: ServiceRecord) -> ServiceRecord:
    """Copy from the container config what the scheduler needs to know; it cannot look into images."""
    # lithos reports an invalid config if the process is ever scheduled.
    with contextlib.suppress(ConfigError):
        for *_, config in release.built({name: record}):
            return replace(
                record,
                named_volumes=sorted(config.named_volumes) or record.named_volumes,
                shipped_volumes=list(config.shipped_volumes) or record.shipped_volumes,
                volume_mounts=find_volume_mounts(config.volumes) or record.volume_mounts,
                exposed_ports=[f"{port}/{protocol}" for port, protocol in config.exposed_ports] or record.exposed_ports,
            )
    return record


def find_volume_mounts(volumes: Mapping[str, object]) -> dict[str, VolumeMount]:
    """Return a process's `volume_mounts`, given the volumes of its container config."""
    covers = sorted(posixpath.normpath(path) for path, volume in volumes.items() if _may_hide_data(path, volume))
    mounts = {}
    for path, volume in volumes.items():
        mount_point = posixpath.normpath(path)
        covered = [inner for inner in covers if inner.startswith(f"{mount_point}/")]
        if isinstance(volume, Persistent) and not volume.path.endswith(".sock"):
            mounts[mount_point] = VolumeMount(volume=HOST, subpath=volume.path.strip("/"), covered=covered)
        elif isinstance(volume, DataVolume) and volume.name:
            mounts[mount_point] = VolumeMount(
                volume=volume.name, subpath=volume.subpath or "", read_only=volume.read_only, covered=covered
            )
    return mounts


def _may_hide_data(path: str, volume: object) -> bool:
    """Return whether a mount is neither a named volume nor, going by its name, a file of settings."""
    if isinstance(volume, DataVolume):
        return not volume.name
    if isinstance(volume, ImagePath):
        return "." not in posixpath.basename(path)
    return not isinstance(volume, SecretFile | Secrets)


def read_declaration(file: Path, contents: ReleaseSpec | None = None) -> Any:
    """Return the `role:` section with its scalars as written, so that `3.10` stays `3.10`. Raises ConfigError."""
    parsed = parse(file.read_bytes(), str(file), VERWALTER)
    assert isinstance(parsed.root, nodes.Mapping)
    parsed.root = next(value for key, value in parsed.root.entries if key.text == "role")
    document = parsed.load(Role)
    if problems := _role_problems(document.value, contents):
        raise ConfigError([document.problem(*problem) for problem in problems])
    return core_value(document.root, [], typed=False)


def _role_problems(role: Role, contents: ReleaseSpec | None) -> list[tuple[KeyPath, str]]:
    mismatches = () if contents is None else declaration_problems(role, contents)
    return [*mismatches, *promql_problems(role)]
