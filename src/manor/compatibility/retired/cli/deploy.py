"""The released `deploy_project` and `deploy_compose`, whose caller may edit the release."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace

from manor.cli.projects.deploy import run_compose, select_compose
from manor.compatibility.retired.deployment.released_types import Release
from manor.delivery.progress import Display
from manor.deployment.assemble.compilation import Compilation
from manor.deployment.assemble.compose_project import ComposeProject
from manor.deployment.findings import Review
from manor.deployment.options import DeployOptions
from manor.deployment.release import BuiltRelease
from manor.deployment.session import Session


def deploy_project(
    options: DeployOptions,
    cluster_name: str | None,
    display: Display,
    lock: ExitStack,
    adjust: Callable[[BuiltRelease], BuiltRelease] = lambda release: release,
) -> str | None:
    class Adjusted(ComposeProject, frozen=True):
        def build(
            self, session: Session, compiled: Compilation, review: Review, workspace: ExitStack
        ) -> list[BuiltRelease]:
            workspace.callback(lock.close)
            (built,) = super().build(session, compiled, review, workspace)
            return [replace(adjust(built), compose=built.compose, orphans=built.orphans)]

    source = select_compose(DeployOptions.of(options))
    return run_compose(Adjusted(source), cluster_name, display).get(source.name)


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

    version = deploy_project(options, cluster_name, display, lock, edit)
    if version is not None:
        edited[0].version = version
    return 0
