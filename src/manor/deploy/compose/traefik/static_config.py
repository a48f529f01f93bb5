"""Find a project's own Traefik, and read its static configuration from arguments, variables or a mounted file."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath
from typing import Any, Final

import yaml

from manor.config.files import decode_text
from manor.deploy.compose.access_labels import all_labels
from manor.deploy.compose.parser.model import Data, Project
from manor.deploy.compose.spec import ServiceSpec
from manor.deploy.compose.traefik.middlewares import is_true
from manor.deploy.compose.traefik.rules import Untranslatable

_USUAL_ENTRY_POINTS: Final = {"web": 80, "http": 80, "websecure": 443, "web-secure": 443, "https": 443}
_SUFFIXES: Final = (".yml", ".yaml", ".toml")
_KNOWN_PROVIDERS: Final = ("docker", "swarm", "file", "providersthrottleduration")
_LABEL_CONSTRAINT: Final = re.compile(r"""\s*Label\(\s*[`"]([^`"]*)[`"]\s*,\s*[`"]([^`"]*)[`"]\s*\)\s*""")


@dataclass(frozen=True)
class StaticConfig:
    """Traefik's static configuration. The defaults stand for a Traefik outside the project."""

    service: str | None = None
    # The keys are dotted option names in lower case.
    options: dict[str, str] = field(default_factory=dict)
    # This maps an entry point to port 80 or 443.
    public_ports: dict[str, int] = field(default_factory=_USUAL_ENTRY_POINTS.copy)

    def provider_option(self, name: str) -> str | None:
        return self.options.get(f"providers.docker.{name}") or self.options.get(f"providers.swarm.{name}")

    def middlewares_of(self, entry_point: str) -> str:
        """Return an entry point's middlewares as a label lists them. An option may also give one, with its index."""
        prefix = f"entrypoints.{entry_point}.http.middlewares"
        return ",".join(value for key, value in self.options.items() if key.startswith(prefix))

    def exposes(self, service: Data) -> bool:
        """Return whether Traefik would read a service's labels."""
        labels = {key.lower(): value for key, (_, value) in all_labels(service).items()}
        constraint = _LABEL_CONSTRAINT.fullmatch(self.provider_option("constraints") or "")
        if constraint and labels.get(constraint[1].lower()) != constraint[2]:
            return False
        return is_true(labels.get("traefik.enable") or self.provider_option("exposedbydefault") or "true")


def find_traefik(project: Project) -> str | None:
    """Return the service that runs Traefik to read Docker's labels."""
    for name, spec in project.spec.services.items():
        words = " ".join([*(spec.command or ()), *spec.variables, *(mount.source for mount in spec.volumes)])
        reads_docker = re.search(r"(?i)providers[._](docker|swarm)|(docker|podman)\.sock", words)
        if reads_docker and re.fullmatch(r"([^@]*/)?traefik([:@].*)?", spec.image):
            return name
    return None


def read_static_config(name: str, spec: ServiceSpec) -> StaticConfig:
    """Read Traefik's options and public entry points from its service. Raises Untranslatable."""
    variables = {key.lower(): value for key, value in spec.variables.items() if key.startswith("TRAEFIK_")}
    options = {key.removeprefix("traefik_").replace("_", "."): value for key, value in variables.items()}
    for key, value in re.findall(r"(?m)^--([^=\n]+)(?:[=\n](?!--)(.*))?", "\n".join(spec.command or ())):
        is_repeated_list = key.lower().endswith(".middlewares") and key.lower() in options
        options[key.lower()] = f"{options[key.lower()]},{value}" if is_repeated_list else value or "true"
    named = Path(options.get("configfile", "")).name
    if spec.configs:
        raise Untranslatable("Traefik's `configs` may restrict access, and are not read; mount them as files")
    try:
        files = {target: file for target, file in _mounted_files(spec) if target.suffix in _SUFFIXES}
        static = [target for target in files if target.name == named or target.stem == "traefik"]
        for target in static:
            options |= _read(files[target], target)
        if not static and (named or _may_hide_config(spec, options)):
            raise Untranslatable("its file may restrict access, but is not mounted from this computer")
        _check_providers(options, spec)
    except (OSError, ValueError, RecursionError, yaml.YAMLError) as error:
        cause = str(error).splitlines()[0]
        raise Untranslatable(f"cannot translate Traefik's configuration: {cause}; fix or remove it") from error
    public = {port.target: port.published for port in spec.ports if port.host_ip in (None, "", "0.0.0.0", "::")}
    has_entry_points = any(key.startswith("entrypoints.") for key in options)
    if spec.entrypoint and not has_entry_points:
        raise Untranslatable("Traefik's `entrypoint` may set options that restrict access; move them to `command`")
    ports = {} if has_entry_points else {"http": 80}
    for key, value in options.items():
        entry = re.fullmatch(r"entrypoints\.(.+)\.address", key)
        address = re.fullmatch(r"(?:0\.0\.0\.0|\[::\])?:([0-9]{1,5})(?:/tcp)?", value)
        if entry and address:
            published = public.get(int(address[1])) if spec.ports else address[1]
            if published in ("80", "443"):
                ports[entry[1]] = int(published)
    return StaticConfig(name, options, ports)


def _mounted_files(spec: ServiceSpec) -> Iterator[tuple[PurePosixPath, Path]]:
    """Yield each mounted file, and each entry of a mounted directory, after its path in the container."""
    for mount in (mount for mount in spec.volumes if mount.type == "bind"):
        source = Path(mount.source)
        for file in [source] if source.is_file() else source.glob("*"):
            yield PurePosixPath(mount.target, file.relative_to(source)), file


def _may_hide_config(spec: ServiceSpec, options: dict[str, str]) -> bool:
    """Return whether a mount that cannot be read may have the configuration."""
    targets = (PurePosixPath(mount.target) for mount in spec.volumes)
    has_entry_points = any(key.startswith("entrypoints.") for key in options)
    return any(target.stem == "traefik" and (target.suffix in _SUFFIXES or not has_entry_points) for target in targets)


def _check_providers(options: dict[str, str], spec: ServiceSpec) -> None:
    """Refuse the routers that are not in labels, since one of them may protect a path of a service."""
    for key, value in options.items():
        if key.startswith("providers.") and key.split(".")[1] not in _KNOWN_PROVIDERS:
            raise Untranslatable(f"the routers of `{key}` may restrict access, and are not read")
        if key.endswith(".constraints") and value and not _LABEL_CONSTRAINT.fullmatch(value):
            raise Untranslatable("`constraints` may hide a service, and is more than one `Label`")
        if key in ("providers.file.filename", "providers.file.directory"):
            _check_file_provider(PurePosixPath("/", value), spec)


def _check_file_provider(path: PurePosixPath, spec: ServiceSpec) -> None:
    files: dict[PurePosixPath, Path] = {}
    for mount in (mount for mount in spec.volumes if mount.type == "bind"):
        target = PurePosixPath(mount.target)
        inner = max(path, target, key=lambda one: len(one.parts))
        if inner.is_relative_to(path) and inner.is_relative_to(target):
            source = Path(mount.source, inner.relative_to(target))
            if source.exists():
                files |= {inner / file.relative_to(source): file for file in (source, *source.rglob("*"))}
    if not files:
        raise Untranslatable(f"`providers.file` may restrict access, but {path} is not mounted from this computer")
    for target, file in files.items():
        dynamic = _read(file, target) if target.suffix in _SUFFIXES and file.is_file() else {}
        for key, value in dynamic.items():
            if re.fullmatch(r"(http|tcp|udp)\.routers\..+\.service", key) and value != "api@internal":
                cause = f"{file.name} has a router, which only labels or `x-manor.routes` can have"
                raise Untranslatable(f"in `providers.file`, {cause}")


def _read(file: Path, target: PurePosixPath) -> dict[str, str]:
    text = decode_text(file.read_bytes(), "strict")
    if "clientauth" in text.lower():
        raise Untranslatable(f"{file.name} asks for client certificates")
    return dict(_flatten(tomllib.loads(text) if target.suffix == ".toml" else yaml.safe_load(text), ""))


def _flatten(value: Any, key: str) -> Iterator[tuple[str, str]]:
    if isinstance(value, dict):
        for name, inner in value.items():
            yield from _flatten(inner, f"{key}.{name}".lstrip(".").lower())
    else:
        yield key, ",".join(map(str, value)) if isinstance(value, list) else str(value)
