"""Find a project's own Traefik, and read its static configuration from arguments, variables or a mounted file."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import yaml

from manor.compose.parser.model import Project
from manor.compose.spec import ServiceSpec
from manor.compose.traefik.rules import Untranslatable

_USUAL_ENTRY_POINTS: Final = {"web": 80, "http": 80, "websecure": 443, "web-secure": 443, "https": 443}


@dataclass(frozen=True)
class StaticConfig:
    """Traefik's static configuration. The defaults stand for a Traefik outside the project."""

    service: str | None = None
    options: dict[str, str] = field(default_factory=dict)  # by dotted name in lower case
    public_ports: dict[str, int] = field(default_factory=_USUAL_ENTRY_POINTS.copy)  # entry point -> 80 or 443

    def provider_option(self, name: str) -> str | None:
        return self.options.get(f"providers.docker.{name}") or self.options.get(f"providers.swarm.{name}")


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
        options[key.lower()] = value or "true"
    named = Path(options.get("configfile", "")).name
    if spec.configs:
        raise Untranslatable("Traefik's `configs` may restrict access, and are not read; mount them as files")
    try:
        for mount in (mount for mount in spec.volumes if mount.type == "bind"):
            source = Path(mount.source)
            files = {file: file.name for file in source.glob("*")} or {source: Path(mount.target).name}
            for file, target in files.items():
                if target.endswith((".yml", ".yaml", ".toml")):
                    options |= _read(file, target, is_static=target == named or Path(target).stem == "traefik")
    except (OSError, ValueError, RecursionError, yaml.YAMLError) as error:
        cause = str(error).splitlines()[0]
        raise Untranslatable(f"cannot translate Traefik's configuration: {cause}; fix or remove it") from error
    public = {port.target: port.published for port in spec.ports if port.host_ip in (None, "", "0.0.0.0", "::")}
    ports = {} if any(key.startswith("entrypoints.") for key in options) else {"http": 80}
    for key, value in options.items():
        entry = re.fullmatch(r"entrypoints\.(.+)\.address", key)
        address = re.fullmatch(r"(?:0\.0\.0\.0|\[::\])?:([0-9]{1,5})(?:/tcp)?", value)
        if entry and address:
            published = public.get(int(address[1])) if spec.ports else address[1]
            if published in ("80", "443"):
                ports[entry[1]] = int(published)
    return StaticConfig(name, options, ports)


def _read(file: Path, name: str, *, is_static: bool) -> dict[str, str]:
    text = file.read_text(encoding="utf-8-sig")
    if "clientauth" in text.lower():
        raise ValueError(f"{file.name} asks for client certificates")
    if not is_static:
        return {}
    return dict(_flatten(tomllib.loads(text) if name.endswith(".toml") else yaml.safe_load(text), ""))


def _flatten(value: Any, key: str) -> Iterator[tuple[str, str]]:
    if isinstance(value, dict):
        for name, inner in value.items():
            yield from _flatten(inner, f"{key}.{name}".lstrip(".").lower())
    else:
        yield key, ",".join(map(str, value)) if isinstance(value, list) else str(value)
