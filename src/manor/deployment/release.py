"""Assemble a role's release for `manor deploy` from its images and release file, and check it before delivery."""

from __future__ import annotations

import contextlib
import posixpath
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import msgspec

from manor.client.connection import Connection
from manor.config import nodes
from manor.config.dialect import VERWALTER
from manor.config.errors import ConfigError, ManorError
from manor.config.loader import Document, parse
from manor.config.plain_data import core_value
from manor.delivery.progress import Display
from manor.delivery.releases import MOUNTS_KEY, read_release
from manor.delivery.source import Source, find_source, shared_layers
from manor.deployment.file_times import image_times
from manor.deployment.manifest import FILE, ProjectRole
from manor.http.client import Client, Refused
from manor.lithos.formats.container import DataVolume, ImagePath, SecretFile, Secrets
from manor.lithos.formats.default_sandbox import DefaultSandbox
from manor.lithos.process_config import ContainerConfig, InstanceName, ProcessEntry, SandboxConfig, read_container
from manor.lithos.validation.resolve import resolve_instance
from manor.lithos.validation.results import Finding, SourceFile
from manor.model.declaration import Role
from manor.model.rules.releases import declaration_problems, declared_role
from manor.model.schedule import resolve_text
from manor.model.versions import Version, read_versions
from manor.vagga.steps.image_config import IMAGE_CONFIG, has_own_image_config
from manor.verwalter.query_check import promql_problems
from manor.volumes.mounts import VolumeMount

ENABLE: Final = "manor setup --default-sandbox"


class DeployFailed(ManorError):
    """A release could not be built, was refused, or was rolled back."""


@dataclass(slots=True)
class Release:
    """One role's next version. `metadata` becomes `runtime/ROLE/VERSION.yaml`."""

    name: str
    role: ProjectRole
    image: Path
    image_name: str
    metadata: dict[str, Any]
    version: str = ""
    begun: float = field(default_factory=time.monotonic)
    other_images: dict[str, Path] = field(default_factory=dict)  # by name
    explain: Callable[[str, Finding], str] | None = None  # words a process's finding, if its config is generated
    mounted: dict[str, dict[str, Path]] = field(default_factory=dict)  # see `file_times.py`; by image name
    adopted: set[str] = field(default_factory=set)  # new volumes that take over the data of anonymous ones
    deliver_images: Callable[[Release], None] | None = None  # set if they were built on a node
    hazards: list[str] = field(default_factory=list)  # of replacing the running release, which only its source shows
    has_new_needs: bool = False  # its origin has to be stored, even if its content runs already
    _sources: dict[Path, Source] = field(default_factory=dict, init=False, repr=False, compare=False)
    _configs: dict[tuple[Path, str], Document[ContainerConfig]] = field(
        default_factory=dict, init=False, repr=False, compare=False
    )

    @property
    def sandbox(self) -> str:
        return self.role.sandbox or self.name

    def source_of(self, image: Path) -> Source:
        """Return the cached result of `find_source` for one of the release's images or layers."""
        if image not in self._sources:
            self._sources[image] = find_source(image)
        return self._sources[image]

    def layers(self) -> dict[str, Path]:
        """Return the shared layers of its images, by name."""
        roots = (self.source_of(path).root for path in (*self.other_images.values(), self.image))
        return {name: layer for root in roots for name, layer in shared_layers(root).items()}

    def root_of(self, image_name: str) -> Path | None:
        """Return the root directory of one of its images; None for an image that is delivered by other means."""
        path = self.image if image_name == self.image_name else self.other_images.get(image_name)
        return None if path is None else self.source_of(path).root

    def read_config(self, root: Path, file: str) -> Document[ContainerConfig]:
        """Return a container config in one of its images, which several checks need. Raises ConfigError."""
        if (root, file) not in self._configs:
            self._configs[root, file] = read_container(root, file)
        return self._configs[root, file]

    def times_of(self, image_name: str) -> dict[bytes, int] | None:
        """Return the file times of a Compose service's image, or of a layer. Other images are delivered without."""
        root = self.root_of(image_name)
        if root is None and (layer := self.layers().get(image_name)):
            return image_times(layer, {})
        if root is None or image_name not in self.mounted:
            return None
        return image_times(root, self.mounted[image_name])

    def contents(self) -> Version:
        """Return the metadata as the scheduler reads it. Raises DeployFailed."""
        versions = read_versions({"v0": self.metadata})
        if versions.bad:
            raise DeployFailed(f"{self.role.release}: {versions.bad['v0']}")
        return versions.usable["v0"]


def release_of(directory: Path, name: str, role: ProjectRole) -> Release:
    """Assemble a role's release from its built images. Raises DeployFailed, ConfigError."""
    image_name, image = _find_image(directory, name, role.image)
    metadata = {} if role.release is None else read_release(directory / role.release, image_name)
    declares = isinstance(metadata.get("role"), dict)
    if role.release is None or (declares and not metadata.keys() & {"daemons", "commands"}):
        metadata |= all_processes(find_source(image).root, image_name, name)
    release = Release(name, role, image, image_name, metadata)
    for process, reference in role.images.items():
        _add_process(release, process, *_find_image(directory, name, reference))
    _add_volumes_and_ports(release)
    if declares and role.release is not None:
        metadata["role"] = read_declaration(directory / role.release, release.contents())
    return release


def _find_image(directory: Path, role: str, reference: str) -> tuple[str, Path]:
    image = directory / reference if "/" in reference else directory / ".vagga" / reference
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


def _processes(release: Release) -> Iterator[tuple[str, dict[str, Any]]]:
    for kind in ("daemons", "commands"):
        yield from (
            (name, process) for name, process in (release.metadata.get(kind) or {}).items() if isinstance(process, dict)
        )


def _add_process(release: Release, name: str, image_name: str, image: Path) -> None:
    """Give a daemon or command an image of its own, and add it to the release if it is not listed."""
    release.other_images[image_name] = image
    root = release.source_of(image).root
    only_generated = not (root / f"config/{name}.yaml").exists() and (root / IMAGE_CONFIG[1:]).exists()
    config = IMAGE_CONFIG if only_generated else f"/config/{name}.yaml"
    process = dict(_processes(release)).get(name)
    if process is None:
        kind = _kind(root, config)
        process = {}
        release.metadata[kind] = {**(release.metadata.get(kind) or {}), name: process}
    process.update(image=image_name, config=process.get("config") or config)


def _add_volumes_and_ports(release: Release) -> None:
    """Copy from the container configs what the scheduler needs to know; it cannot look into images."""
    for name, process in _processes(release):
        root = release.root_of(str(process["image"]))
        if root is None:
            continue
        with contextlib.suppress(ConfigError):  # lithos reports it if the process is ever scheduled
            config = release.read_config(root, str(process.get("config") or f"/config/{name}.yaml")).value
            if config.named_volumes:
                process["named_volumes"] = sorted(config.named_volumes)
            if config.shipped_volumes:
                process["shipped_volumes"] = list(config.shipped_volumes)
            if config.named_volumes or config.shipped_volumes:
                process[MOUNTS_KEY] = describe_mounts(config.volumes)
            if config.exposed_ports:
                process["exposed_ports"] = [f"{port}/{protocol}" for port, protocol in config.exposed_ports]


def describe_mounts(volumes: Mapping[str, object]) -> dict[str, Any]:
    """Return a process's `volume_mounts`, given the volumes of its container config."""
    covers = sorted(posixpath.normpath(path) for path, volume in volumes.items() if _may_hide_data(path, volume))
    mounts = {}
    for path, volume in volumes.items():
        if isinstance(volume, DataVolume) and volume.name:
            covered = [inner for inner in covers if inner.startswith(f"{posixpath.normpath(path)}/")]
            subpath = volume.subpath or ""
            mount = VolumeMount(volume=volume.name, subpath=subpath, read_only=volume.read_only, covered=covered)
            mounts[posixpath.normpath(path)] = msgspec.to_builtins(mount)
    return mounts


def _may_hide_data(path: str, volume: object) -> bool:
    """Return whether a mount is neither a named volume nor, going by its name, a file of settings."""
    if isinstance(volume, DataVolume):
        return not volume.name
    if isinstance(volume, ImagePath):
        return "." not in posixpath.basename(path)
    return not isinstance(volume, SecretFile | Secrets)


def read_declaration(file: Path, contents: Version | None = None) -> Any:
    """Return the `role:` section with its scalars as written, so that `3.10` stays `3.10`. Raises ConfigError."""
    parsed = parse(file.read_bytes(), str(file), VERWALTER)
    assert isinstance(parsed.root, nodes.Mapping)
    parsed.root = next(value for key, value in parsed.root.entries if key.text == "role")
    document = parsed.load(Role)
    mismatches = () if contents is None else declaration_problems(document.value, contents)
    if problems := [*mismatches, *promql_problems(document.value)]:
        raise ConfigError([document.problem(*problem) for problem in problems])
    return core_value(document.root, [], typed=False)


def fetch_default_sandbox(agent: Client | Connection) -> DefaultSandbox:
    try:
        sandbox: DefaultSandbox = agent.get("/v1/default-sandbox", DefaultSandbox)
    except Refused as error:
        if error.status != 404:
            raise
        return DefaultSandbox()  # an older node
    return sandbox


def declare_role(agent: Client | Connection, release: Release, present: Mapping[str, Any], display: Display) -> None:
    """Let the release declare its role, unless the cluster's own scheduler does. Raises DeployFailed."""
    if not require_declarable(agent, release, present, display.say):
        return
    if not isinstance(release.metadata.get("role"), dict):
        release.metadata["role"] = {}
    default = fetch_default_sandbox(agent)
    if release.name not in default.own_sandboxes and (sandbox := default.parse_config()) is not None:
        check_sandbox(release, sandbox.for_role(release.name), display)


def require_declarable(
    agent: Client | Connection,
    release: Release,
    present: Mapping[str, Any],
    say: Callable[[str], None] = lambda _: None,
) -> bool:
    """Return whether the release will declare its role. Raises DeployFailed if it has to, but may not."""
    name = release.name
    declares = isinstance(release.metadata.get("role"), dict)
    is_scheduled = bool(present.get("version") or present.get("title"))  # and not merely left over on some node
    if is_scheduled and present.get("declared_by") != "release":
        if declares:
            say(f"{name}: roles.yaml declares this role, so `role:` in {release.role.release} is ignored")
        return False
    if not fetch_default_sandbox(agent).roles_from_releases:
        problem = (
            f"{name}: the cluster has no such role; add it to roles.yaml, or let releases declare roles: `{ENABLE}`"
        )
        if declares:
            raise DeployFailed(problem)
        say(problem)  # a custom scheduler may list a role only once it has a release
        return False
    if release.sandbox != name:
        raise DeployFailed(f"{name}: only a role in roles.yaml may use another sandbox; remove `sandbox` from {FILE}")
    return True


def check_sandbox(release: Release, sandbox: SandboxConfig, display: Display) -> None:
    """Apply lithos' own rules here, so that nothing is delivered that the nodes would refuse. Raises DeployFailed."""
    errors = []
    for name, entry in _entries(release):
        root = release.root_of(entry.image)
        if root is None:
            continue
        config = release.read_config(root, entry.config)
        instance = InstanceName.parse(f"{release.name}/{'cmd.' if entry.kind == 'Command' else ''}{name}.0")
        for finding in resolve_instance(instance, entry, sandbox, config.value, root)[1]:
            if finding.warning and release.explain is not None and finding.path[:1] == ("volumes",):
                continue  # `volume_notices.py` has said it, before the build
            line = f"{config.at(*finding.path) if finding.file is SourceFile.CONTAINER else name}: {finding.text}"
            if release.explain is not None:
                line = release.explain(name, finding)
            if finding.warning:
                display.say(f"warning: {line}")
            else:
                errors.append(line)
    refuse_sandbox_errors(release.name, errors)


def refuse_sandbox_errors(name: str, errors: list[str]) -> None:
    """Raise DeployFailed with the default sandbox's errors, if there are any."""
    lines = "".join(f"\n    {error}" for error in dict.fromkeys(errors))
    if lines:
        raise DeployFailed(
            f"{name} cannot run in the default sandbox:{lines}\n"
            f"To allow more, an administrator runs `manor sandbox allow {name}`, or "
            f"copies /etc/lithos/default-sandbox.yaml to /etc/lithos/sandboxes/{name}.yaml and edits it."
        )


def _entries(release: Release) -> Iterator[tuple[str, ProcessEntry]]:
    """Return the lithos entries that the release will become, with stand-ins for addresses and allocated ports."""
    contents = release.contents()
    role = declared_role(contents.role, contents.daemons, contents.commands)
    for name, process in contents.daemons.items():
        ports = {variable: str(span.first) for variable, span in role.daemons[name].ports.items()}
        yield (
            name,
            ProcessEntry(
                image=process.image, config=process.config, variables=_resolved(role.daemons[name].variables) | ports
            ),
        )
    for name, process in contents.commands.items():
        yield (
            name,
            ProcessEntry(
                kind="Command",
                image=process.image,
                config=process.config,
                variables=_resolved(role.commands[name].variables),
            ),
        )


def _resolved(variables: Mapping[str, str]) -> dict[str, str]:
    return {name: resolve_text(text, lambda _: None) for name, text in variables.items()}
