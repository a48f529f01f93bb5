"""Find Traefik's labels in a project."""

from __future__ import annotations

from manor.compose.parser.model import Data, Project
from manor.compose.parser.resolve import lookup


def all_labels(service: Data) -> dict[str, tuple[tuple[str, ...], str]]:
    """Return the labels that a proxy would see by name, with their key paths and values. Later places win."""
    places = (("build", "labels"), ("labels",), ("deploy", "labels"))
    return {
        key: ((*place, key), value or "")
        for place in places
        for key, value in (lookup(service, ".".join(place)) or {}).items()
    }


def labels_of(service: Data) -> dict[str, tuple[tuple[str, ...], str]]:
    """Return those of `all_labels` that are Traefik's."""
    return {key: found for key, found in all_labels(service).items() if key.lower().startswith("traefik.")}


def has_routers(project: Project) -> bool:
    services = project.data["services"].values()
    return any(key.lower().startswith("traefik.http.") for data in services for key in labels_of(data))
