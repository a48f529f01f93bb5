"""The `project` section of a release. Like its origin, it describes the release and is no part of its content."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, Literal

import msgspec

PROJECT_KEY: Final = "project"
FILES: Final = "files"  # they come with the release
DATA: Final = "data"  # it stays on the node


class FileCounts(msgspec.Struct, frozen=True, kw_only=True):
    total: int
    untracked: int  # by git


class MountRecord(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What was decided about a mounted path. The pin of its volume and its backups have a copy."""

    path: str  # relative to the project, or as it is written if it is an absolute one outside
    kind: str  # FILES or DATA
    volume: str = ""  # read-only files have none
    is_file: bool = False  # rather than a directory; as DATA, it was missing and is only named like one
    parts: dict[str, str] = {}  # the mounted paths inside it that share its volume, with their kinds
    absolute: str = ""  # how the Compose file writes it, if that is an absolute path into the project
    counts: FileCounts | None = None  # of a writable directory that is only guessed to be files


class ProjectSection(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The project that a release was compiled from."""

    name: str
    kind: Literal["compose"]
    mounts: list[MountRecord] = []
    host_network: list[str] = []  # the services with `network_mode: host`
    host_gateway: list[str] = []  # those with `host-gateway` in `extra_hosts`
    data_variable: str = ""  # the name of a variable that suggests a database or queue
    asset_hints: list[str] = []  # the services for which a deployment has suggested `x-manor.assets`


def read_project_section(value: object) -> ProjectSection | None:
    """None for anything else: release files are free-form, so the key may be a user's own."""
    try:
        return msgspec.convert(value, ProjectSection, strict=False)
    except msgspec.ValidationError:
        return None


def without_project_section(release: Mapping[str, Any]) -> Mapping[str, Any]:
    if read_project_section(release.get(PROJECT_KEY)) is None:
        return release
    return {key: value for key, value in release.items() if key != PROJECT_KEY}
