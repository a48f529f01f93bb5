"""Recognise a Compose project in a schedule, and list the images of its services."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from manor.delivery.project_section import PROJECT_KEY, read_project_section
from manor.model.release import ImageSource, ReleaseSpec
from manor.model.schedule import found_at
from manor.model.schedule_parts import ScheduleData

SERVICE_CONFIG: Final = "/config/service.yaml"  # in the image of every Compose service
SOURCE_KEY: Final = "source"  # of a daemon or command in a release


def is_compose_project(schedule: ScheduleData | None, role: str) -> bool:
    """Return whether the role's release was compiled from a Compose file."""
    project = read_project_section(found_at(schedule, "roles", role, "info", PROJECT_KEY))
    return _has_generated_names(schedule, role) if project is None else project.name == role


def _has_generated_names(schedule: ScheduleData | None, role: str) -> bool:
    """Return whether the role has the names that a Compose project gets.

    This is the guess for a release that an older client made, or an older leader schedules.
    """
    slots = found_at(schedule, "state", role, "slots")
    return any(
        found_at(setup, "config") == SERVICE_CONFIG and str(found_at(setup, "image")).startswith(f"{role}-{name}.")
        for slot in _mapping(slots).values()
        for kind in ("daemons", "commands")
        for name, setup in _mapping(found_at(slot, kind)).items()
    )


def image_sources(release: ReleaseSpec) -> dict[str, ImageSource]:
    """Return the image sources by service. Releases of older clients do not record them."""
    services = ReleaseSpec.read(release).services  # released callers pass a document
    return {
        name: record.source for name, record in services.items() if record.source and record.source != ImageSource()
    }


def _mapping(value: object) -> Mapping[str, Any]:
    return value if isinstance(value, Mapping) else {}
