"""The release of a Compose project as a struct, and how to recognise such a project in a schedule."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from manor.delivery.project_section import PROJECT_KEY, ProjectSection, read_project_section
from manor.model.documents import convert_leniently
from manor.model.schedule import found_at

SERVICE_CONFIG: Final = "/config/service.yaml"  # in the image of every Compose service
SOURCE_KEY: Final = "source"  # of a daemon or command in a release


class ImageSource(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A service's `image`, and the context of its `build` relative to the project."""

    image: str | None = None
    build: str | None = None


class HostnameRecord(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a release records about a service's host name; see `deployment/hostnames.py`."""

    stated: str = ""  # in the Compose file
    kept: str | None = None


class ServiceRecord(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A daemon or command of a `ProjectRelease`."""

    source: ImageSource | None = None
    hostname: HostnameRecord | None = None
    architecture: str | None = None
    empty_mounts: list[str] = []  # the mount points whose source was missing
    named_volumes: list[str] = []


class ProjectRelease(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a release records about its project. The defaults describe the releases of older clients.

    The scheduler reads the same file as a `Version`.
    """

    project: ProjectSection | None = None
    container_format: int = 1
    encrypted: dict[str, str] | None = None  # ciphertexts, by fingerprint
    external_volumes: list[str] = []
    setup_services: list[str] | None = None  # of a release that `manor run` made: those that it starts
    daemons: dict[str, ServiceRecord] = {}
    commands: dict[str, ServiceRecord] = {}

    @classmethod
    def read(cls, document: Mapping[str, Any]) -> ProjectRelease:
        """Convert a release's document.

        A section of another shape counts as absent: a native release may use these keys for its own data.
        """
        return convert_leniently(document, cls)

    @property
    def services(self) -> dict[str, ServiceRecord]:
        return self.daemons | self.commands

    def write_to(self, document: dict[str, Any]) -> None:
        """Add the fields that are set to a release file that lists these services."""
        sections = msgspec.to_builtins(self)
        for kind in ("daemons", "commands"):
            for name, record in sections.pop(kind, {}).items():
                document[kind][name].update(record)
        document.update(sections)


def is_compose_project(schedule: Mapping[str, Any] | None, role: str) -> bool:
    """Return whether the role's release was compiled from a Compose file."""
    project = read_project_section(found_at(schedule, "roles", role, "info", PROJECT_KEY))
    return _has_generated_names(schedule, role) if project is None else project.name == role


def _has_generated_names(schedule: Mapping[str, Any] | None, role: str) -> bool:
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


def image_sources(release: Mapping[str, Any]) -> dict[str, ImageSource]:
    """Return the image sources by service. Releases of older clients do not record them."""
    services = ProjectRelease.read(release).services
    return {
        name: record.source for name, record in services.items() if record.source and record.source != ImageSource()
    }


def _mapping(value: object) -> Mapping[str, Any]:
    return value if isinstance(value, Mapping) else {}
