"""User and machine settings, such as storage, mirrors and build secrets. They are never part of a cache key.

They come from the user's file, VAGGA_SETTINGS and the project's file, in rising precedence. A project may be untrusted,
so its file can set only mirrors.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Annotated, Any, Final, TypeAlias

import msgspec

from manor.config.errors import shortened
from manor.config.units import Check, Range, Size
from manor.vagga.errors import ConfigurationError
from manor.vagga.redaction import redact_urls

PROJECT_FILE: Final = ".vagga.settings.yaml"
VARIABLE: Final = "VAGGA_SETTINGS"
LAYERS_MAX_BYTES: Final = 20 << 30  # the default of `layers-max-size`


def _home_or_absolute(value: str) -> str | None:
    if value.startswith(("/", "~/")):
        return None
    return f"the path `{value}` is relative; begin with `/` or `~/`"


def mirror_problem(value: str) -> str | None:
    """Validate a mirror URL, which becomes one word in a package manager's sources."""
    if re.fullmatch(r"https?://[^\s\[\]]+", value):
        return None
    return f"`{shortened(redact_urls(value))}` is not a valid URL; start with https:// and remove spaces and brackets"


HostPath: TypeAlias = Annotated[str, Check(_home_or_absolute)]
Url: TypeAlias = Annotated[str, Check(mirror_problem)]


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """Settings from one source, or merged. None means unset."""

    storage_dir: HostPath | None = None
    cache_dir: HostPath | None = None
    external_volumes: dict[str, HostPath] = {}
    propagate_environ: tuple[str, ...] = ()
    ca_bundle: HostPath | None = None
    build_secrets: dict[str, HostPath] = {}
    forward_ssh_agent: bool | None = None
    layers_max_size: Annotated[Size, Range(0)] | None = None
    debian_mirror: Url | None = None
    debian_security_mirror: Url | None = None
    ubuntu_mirror: Url | None = None
    ubuntu_base_mirror: Url | None = None
    alpine_mirror: Url | None = None
    pypi_index: Url | None = None
    npm_registry: Url | None = None

    def directory(self, option: str) -> Path | None:
        """`storage_dir` or `cache_dir`, which must exist."""
        value = getattr(self, option)
        if value is None:
            return None
        path = Path(expanded(value))
        if not path.is_dir():
            name = option.replace("_", "-")
            raise ConfigurationError(
                f"{name} `{path}` of the settings is not a directory; create it or change the setting"
            )
        return path

    @property
    def certificates(self) -> str | None:
        """The path of the CA bundle for builds and downloads."""
        path = expanded(self.ca_bundle) if self.ca_bundle else os.environ.get("SSL_CERT_FILE")
        return os.path.realpath(path) if path and os.path.isfile(path) else None


IN_PROJECTS: Final = frozenset(
    {
        "debian_mirror", "debian_security_mirror", "ubuntu_mirror", "ubuntu_base_mirror", "alpine_mirror",
        "pypi_index", "npm_registry",
    }
)  # fmt: skip


class ProjectSettings(Settings, frozen=True, kw_only=True):
    """The settings that a project may make."""

    def __problems__(self) -> Iterator[tuple[tuple[str | int, ...], str]]:
        for name in given_options(self):
            if name not in IN_PROJECTS:
                option = name.replace("_", "-")
                yield (name,), f"`{option}` is not allowed in a project; put it into your own settings"


def given_options(settings: Settings) -> dict[str, Any]:
    """The options this source gives."""
    return {
        name: value for name in Settings.__struct_fields__ if (value := getattr(settings, name)) not in (None, {}, ())
    }


def merged(sources: Iterable[Settings]) -> Settings:
    """Merge settings; later ones win. Mappings are merged by key."""
    total: dict[str, Any] = {}
    for source in sources:
        for name, value in given_options(source).items():
            total[name] = {**total.get(name, {}), **value} if isinstance(value, dict) else value
    return Settings(**total)


def user_file() -> Path:
    """Return the path of the user's settings file."""
    home = os.environ.get("XDG_CONFIG_HOME") or os.path.join(os.environ.get("HOME") or "/", ".config")
    return Path(home, "vagga/settings.yaml")


def expanded(path: str) -> str:
    """A path with `~/` replaced."""
    return os.path.join(os.environ.get("HOME") or "/", path[2:]) if path.startswith("~/") else path
