"""The `project` section of a release. Like its origin, it describes the release and is no part of its content."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, Literal

import msgspec

PROJECT_KEY: Final = "project"
# A mount holds either files, which come with the release, or data, which stays on the node.
FILES: Final = "files"
DATA: Final = "data"


class FileCounts(msgspec.Struct, frozen=True, kw_only=True):
    total: int
    # This counts the files that git does not track.
    untracked: int


class MountRecord(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What was decided about a mounted path. The pin of its volume and its backups have a copy.

    Attributes:
        path: relative to the project, or as it is written if it is an absolute one outside.
        kind: FILES or DATA.
        volume: read-only files have none.
        is_file: rather than a directory. As DATA, it was missing and is only named like one.
        parts: the mounted paths inside it that share its volume, with their kinds.
        absolute: how the Compose file writes it, if that is an absolute path into the project.
        counts: those of a writable directory that is only guessed to be files.
        has_files: it is a read-only directory with more than placeholders in it.
        attributes: the mode and owner of a data directory that was opened for another user, as `777 0:0`.
    """

    path: str
    kind: str
    volume: str = ""
    is_file: bool = False
    parts: dict[str, str] = {}
    absolute: str = ""
    counts: FileCounts | None = None
    has_files: bool = False
    attributes: str = ""


class ProjectSection(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The project that a release was compiled from."""

    name: str
    kind: Literal["compose"]
    mounts: list[MountRecord] = []
    # These two list the services with `network_mode: host`, and those with `host-gateway` in `extra_hosts`.
    host_network: list[str] = []
    host_gateway: list[str] = []
    # This names a variable that suggests a database or queue.
    data_variable: str = ""
    # A deployment has suggested `x-manor.assets` for these services.
    asset_hints: list[str] = []


def read_project_section(value: object) -> ProjectSection | None:
    """None for anything else: release files are free-form, so the key may be a user's own."""
    try:
        return msgspec.convert(value, ProjectSection, strict=False)
    except msgspec.ValidationError:
        return None


def without_has_files(release: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a release as 1.1.0 stores it, which does not record whether a read-only directory has files."""
    section = read_project_section(release.get(PROJECT_KEY))
    if section is None or not any(record.has_files for record in section.mounts):
        return release
    stored = release[PROJECT_KEY]
    mounts = [{key: value for key, value in record.items() if key != "has_files"} for record in stored["mounts"]]
    return {**release, PROJECT_KEY: {**stored, "mounts": mounts}}


def without_project_section(release: Mapping[str, Any]) -> Mapping[str, Any]:
    if read_project_section(release.get(PROJECT_KEY)) is None:
        return release
    return {key: value for key, value in release.items() if key != PROJECT_KEY}
