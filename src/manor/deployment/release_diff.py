"""Compare a release with the cluster: which images are missing, and which services would change."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from manor.delivery.retry import retrying
from manor.delivery.source import find_source
from manor.deployment.release import Release
from manor.http.client import Client, Refused


def undelivered_images(agent: Client, release: Release) -> dict[str, Path]:
    """Return the images that a node may lack. Only a name given by vagga stands for the content."""
    reports = [node["report"] or {} for node in retrying(lambda: agent.get("/v1/nodes")).values()]
    held = [(report.get("sandboxes") or {}).get(release.sandbox, {}).get("images", ()) for report in reports]
    return {
        name: path
        for name, path in (release.other_images | {release.image_name: release.image}).items()
        if find_source(path).name is None or not all(name in images for images in held)
    }


def describe_changes(agent: Client, release: Release, version: str | None) -> Iterator[str]:
    """Yield the lines of `--dry-run`, for a role that runs `version`."""
    yield from (f"would send {name}" for name in undelivered_images(agent, release))
    try:
        current = agent.get(f"/v1/delivery/base/{release.name}/{version}")["release"] if version else {}
    except Refused as error:
        if error.status != 404:
            raise
        yield f"would replace {version}"  # an older node does not show its releases
        return
    for kind in ("daemons", "commands"):
        old, new = current.get(kind) or {}, release.metadata.get(kind) or {}
        for name in sorted(old | new):
            if old.get(name) != new.get(name):
                yield f"would {'add' if name not in old else 'replace' if name in new else 'remove'} {name}"
    if current and current.get("role") != release.metadata.get("role"):
        yield "would change the role's settings, such as instance counts or ports"
