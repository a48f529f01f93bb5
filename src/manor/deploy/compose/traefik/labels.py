"""Find Traefik's labels in a project."""

from __future__ import annotations

from manor.deploy.compose.access_labels import all_labels
from manor.deploy.compose.parser.model import Data, Project


def labels_of(service: Data) -> dict[str, tuple[tuple[str, ...], str]]:
    """Return those of `all_labels` that are Traefik's."""
    return {key: found for key, found in all_labels(service).items() if key.lower().startswith("traefik.")}


def has_routers(project: Project) -> bool:
    services = project.data["services"].values()
    return any(key.lower().startswith("traefik.http.") for data in services for key in labels_of(data))
