"""The released `deploy_compose`, whose caller may edit the release."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace

from manor.cli.projects.deploy import deploy_project
from manor.compatibility.retired.deployment.released_types import Release
from manor.delivery.progress import Display
from manor.deployment.options import DeployOptions
from manor.deployment.release import BuiltRelease


def deploy_compose(
    options: DeployOptions,
    cluster_name: str | None,
    display: Display,
    lock: ExitStack,
    adjust: Callable[[Release], None] = lambda _: None,
) -> int:
    edited: list[Release] = []

    def edit(release: BuiltRelease) -> BuiltRelease:
        edited.append(Release.of(release))
        adjust(edited[0])
        return replace(release, spec=edited[0].spec)

    version = deploy_project(DeployOptions.of(options), cluster_name, display, lock, edit)
    if version is not None:
        edited[0].version = version
    return 0
