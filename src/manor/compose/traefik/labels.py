"""Find Traefik's labels in a project."""

from __future__ import annotations

from manor.compose.parser.model import Data, Project


def labels_of(service: Data) -> dict[str, tuple[tuple[str, ...], str]]:
    """Return Traefik's labels by name, with their key paths and values."""
    places = {("labels",): service.get("labels"), ("deploy", "labels"): (service.get("deploy") or {}).get("labels")}
    return {
        key: ((*place, key), value or "")
        for place, labels in places.items()
        for key, value in (labels or {}).items()
        if key.lower().startswith("traefik.")
    }


def has_routers(project: Project) -> bool:
    services = project.data["services"].values()
    return any(key.lower().startswith("traefik.http.") for data in services for key in labels_of(data))
