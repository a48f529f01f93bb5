"""Find an image's own files that have the names of the configs which manor adds to it."""

from __future__ import annotations

import os
from collections.abc import Iterator

from manor.delivery.source import shared_layers
from manor.deployment.release import BuiltRelease
from manor.findings import Finding, Severity
from manor.model.views.compose import SERVICE_CONFIG
from manor.vagga.steps.image_config import IMAGE_CONFIG, has_own_image_config


def find_hidden_files(release: BuiltRelease) -> Iterator[Finding]:
    for name, record, root, _ in release.built({**release.spec.daemons, **release.spec.commands}):
        layers = shared_layers(root).values() if record.config == SERVICE_CONFIG else ()
        is_own = {
            IMAGE_CONFIG: any(map(has_own_image_config, layers)),
            SERVICE_CONFIG: any(os.path.lexists(layer / SERVICE_CONFIG[1:]) for layer in layers),
        }
        for path in filter(is_own.__getitem__, is_own):
            message = f"{name} cannot read its image's {path}, because manor keeps a file of its own there"
            yield Finding(Severity.HAZARD, message, release.name, "give the file another name in the Dockerfile")
