"""Read where skopeo would fetch an image (containers-registries.conf(5)), and whether it would check a signature."""

from __future__ import annotations

import os
import re
import tomllib
from collections.abc import Iterable
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from manor.vagga.inputs.image_references import without_ignored_tag
from manor.vagga.inputs.registry_logins import DOCKER_HUB, registry_of

SYSTEM_CONFIG: Final = Path("/etc/containers")


class Source(NamedTuple):
    """A place that serves an image. `version` is a tag or a digest."""

    registry: str
    repository: str
    version: str
    is_insecure: bool


class _Mirror(msgspec.Struct, rename="kebab"):
    location: str = ""
    insecure: bool = False
    pull_from_mirror: str = "all"


class _Registry(_Mirror, rename="kebab"):
    prefix: str = ""
    blocked: bool = False
    mirror: list[_Mirror] = []
    mirror_by_digest_only: bool = False


class _Registries(msgspec.Struct):
    registry: list[_Registry] = []


class _Requirement(msgspec.Struct):
    type: str


class _Policy(msgspec.Struct):
    default: list[_Requirement]
    transports: dict[str, dict[str, list[_Requirement]]] = {}


def find_sources(reference: str) -> list[Source]:
    """Return the mirrors and then the registry of a `docker://` reference. Empty if it is blocked, or in doubt."""
    name = _full_name(reference)
    try:
        tables = _read_registries()
    except (OSError, ValueError):
        return []
    prefix = _best_scope(tables, name) or ""
    table = tables.get(prefix, _Registry())
    if table.blocked:
        return []
    is_by_digest = "@" in name
    kinds = ("all", "", "digest-only" if is_by_digest else "tag-only")
    mirrors = table.mirror if is_by_digest or not table.mirror_by_digest_only else []
    rest = name[name.index("/") :] if prefix.startswith("*") else name.removeprefix(prefix)
    sources = []
    for place in (*(mirror for mirror in mirrors if mirror.pull_from_mirror in kinds), table):
        registry, _, path = (place.location + rest if place.location else name).partition("/")
        repository, _, version = path.rpartition("@" if is_by_digest else ":")
        sources.append(Source(registry, repository, version, place.insecure))
    return sources


def is_accepted_unsigned(reference: str) -> bool:
    """Whether the user's containers-policy.json(5) certainly accepts an image without a signature."""
    try:
        policy = msgspec.json.decode(_config_file("policy.json").read_bytes(), type=_Policy)
    except (OSError, ValueError):
        return False
    scopes = policy.transports.get("docker", {})
    requirements = scopes.get(_best_scope(scopes, _full_name(reference)) or "", policy.default)
    return {requirement.type for requirement in requirements} == {"insecureAcceptAnything"}


def certificate_files(registry: str) -> list[Path]:
    """Return the CA certificates that the user or the system trusts for a registry."""
    directories = (_user_config(), SYSTEM_CONFIG, Path("/etc/docker"))
    return [file for directory in directories for file in (directory / "certs.d" / registry).glob("*.crt")]


def _full_name(reference: str) -> str:
    """Spell a reference as `REGISTRY/REPOSITORY:TAG` or `REGISTRY/REPOSITORY@DIGEST`."""
    registry = registry_of(reference)
    path = without_ignored_tag(reference).removeprefix("docker://")
    path = re.sub(r"^([^/]*[.:][^/]*|localhost)/", "", path)
    if registry == DOCKER_HUB and "/" not in path:
        path = f"library/{path}"
    return f"{registry}/{path}" if ":" in path else f"{registry}/{path}:latest"


def _best_scope(scopes: Iterable[str], name: str) -> str | None:
    """Return the longest prefix of an image's full name, or else the longest `*.DOMAIN` of its host."""
    registry = name.partition("/")[0]
    matching = []
    for scope in scopes:
        if scope.startswith("*."):
            is_match = registry.partition(":")[0].endswith(scope[1:])
        else:
            is_match = len(scope) >= len(registry) and re.match(f"{re.escape(scope)}($|[/:@])", name) is not None
        if is_match:
            matching.append(scope)
    return max(matching, key=lambda scope: (not scope.startswith("*"), len(scope)), default=None)


def _read_registries() -> dict[str, _Registry]:
    """Return the tables by prefix. A later file overrides an earlier one."""
    main = _config_file("registries.conf")
    directories = dict.fromkeys((main.parent, _user_config()))
    files = [Path(os.environ.get("CONTAINERS_REGISTRIES_CONF") or main)]
    files += [file for directory in directories for file in sorted(directory.glob("registries.conf.d/*.conf"))]
    tables = {}
    for file in filter(Path.exists, files):
        document = tomllib.loads(file.read_text())
        if "registries" in document:
            raise ValueError(f"{file} has the first format, which can block registries too")
        for table in msgspec.convert(document, _Registries).registry:
            tables[table.prefix or table.location] = table
    return tables


def _config_file(name: str) -> Path:
    own = _user_config() / name
    return own if own.exists() else SYSTEM_CONFIG / name


def _user_config() -> Path:
    return Path(os.path.expanduser("~/.config/containers"))
