"""The `project` section of a release. Like its origin, it describes the release and is no part of its content."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, Literal

import msgspec

PROJECT_KEY: Final = "project"


class ProjectSection(msgspec.Struct, frozen=True, kw_only=True):
    """The project that a release was compiled from."""

    name: str
    kind: Literal["compose"]


def read_project_section(value: object) -> ProjectSection | None:
    """None for anything else: release files are free-form, so the key may be a user's own."""
    try:
        return msgspec.convert(value, ProjectSection)
    except msgspec.ValidationError:
        return None


def without_project_section(release: Mapping[str, Any]) -> Mapping[str, Any]:
    if read_project_section(release.get(PROJECT_KEY)) is None:
        return release
    return {key: value for key, value in release.items() if key != PROJECT_KEY}
