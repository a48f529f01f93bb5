"""Recognise a Compose project in a schedule, and read what its release says about the Compose file."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from manor.verwalter.schedule import found_at

SERVICE_CONFIG: Final = "/config/service.yaml"  # in the image of every Compose service
SOURCE_KEY: Final = "source"  # of a daemon or command in a release


class ImageSource(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A service's `image`, and the context of its `build` relative to the project."""

    image: str | None = None
    build: str | None = None


def is_compose_project(schedule: Mapping[str, Any] | None, role: str) -> bool:
    """Judged by the names that the compiler generates, which the releases of every manor version have."""
    slots = found_at(schedule, "state", role, "slots")
    return any(
        found_at(setup, "config") == SERVICE_CONFIG and str(found_at(setup, "image")).startswith(f"{role}-{name}.")
        for slot in _mapping(slots).values()
        for kind in ("daemons", "commands")
        for name, setup in _mapping(found_at(slot, kind)).items()
    )


def image_sources(release: Mapping[str, Any]) -> dict[str, ImageSource]:
    """By service. Releases of older clients do not record them."""
    processes = {**_mapping(release.get("daemons")), **_mapping(release.get("commands"))}
    sources = {name: found_at(process, SOURCE_KEY) for name, process in processes.items()}
    try:
        return msgspec.convert({name: source for name, source in sources.items() if source}, dict[str, ImageSource])
    except msgspec.ValidationError:
        return {}


def _mapping(value: object) -> Mapping[str, Any]:
    return value if isinstance(value, Mapping) else {}
