"""Warn about env files and secrets that a built image has, although its Dockerfile does not show that."""

from __future__ import annotations

from collections.abc import Iterator

from manor.config.findings import Finding, Severity
from manor.deploy.compose.parser.model import Project
from manor.deploy.compose.secret_files import check_built_image
from manor.deploy.deployment.release import BuiltRelease
from manor.image_delivery.source import shared_layers


def check_secret_files(project: Project, release: BuiltRelease) -> Iterator[Finding]:
    """Look only in the shared layers, which the Dockerfile has made. The topmost one has the service's mounts."""
    for name, record in release.spec.services.items():
        service = project.spec.services.get(name)
        if service and service.build and (root := release.root_of(record.image)):
            indexes = [layer.parent / "files" for layer in shared_layers(root).values()]
            for line in check_built_image(project, service.build, indexes):
                yield Finding(Severity.WARNING, line, name)
