"""Recognise a Compose project in a schedule, list the images of its services, and name options in its words."""

from __future__ import annotations

from typing import Final

from manor.model.release import ImageSource, ReleaseSpec
from manor.model.rules.compose_names import is_compose_service
from manor.model.schedule_parts import Schedule

SOURCE_KEY: Final = "source"  # of a daemon or command in a release
_COMPOSE_KEYS: Final = {  # by a daemon's or command's option, where the names differ
    "after": "depends_on",
    "args": "command",
    "instances": "replicas",
    "listen": "expose",
    "publish": "ports",
    "update-order": "update_config",
}


def compose_key(option: str) -> str:
    """Return what a Compose file calls an option of a daemon or command."""
    return _COMPOSE_KEYS.get(option, option)


def is_compose_project(schedule: Schedule, role: str) -> bool:
    """Return whether the role's release was compiled from a Compose file."""
    project = schedule.project_of(role)
    return _has_generated_names(schedule, role) if project is None else project.name == role


def _has_generated_names(schedule: Schedule, role: str) -> bool:
    """Return whether the role has the names that a Compose project gets.

    This is the guess for a release stored by 1.0.0 or earlier.
    """
    return any(
        is_compose_service(role, name, setup)
        for slot in schedule.partial_state_of(role).slots.values()
        for name, setup in (*slot.daemons.items(), *slot.commands.items())
    )


def image_sources(release: ReleaseSpec) -> dict[str, ImageSource]:
    """Return the image sources by service. A release stored by 1.0.0 or earlier may have none."""
    services = release.services
    return {
        name: record.source for name, record in services.items() if record.source and record.source != ImageSource()
    }
