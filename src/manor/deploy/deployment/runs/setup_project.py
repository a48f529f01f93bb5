"""A Compose project that is built to the release of `setup_release.py`."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import ExitStack

from manor.deploy.client.snapshot import ClusterView
from manor.deploy.deployment.assemble.compilation import Compilation
from manor.deploy.deployment.assemble.compose_project import ComposeProject
from manor.deploy.deployment.findings import Review
from manor.deploy.deployment.release import BuiltRelease
from manor.deploy.deployment.runs.setup_release import restrict_release
from manor.deploy.deployment.session import Session


class DeployedMeanwhile(Exception):
    """Someone deployed the project while this command built it, or waited for its turn."""


class SetupProject(ComposeProject, frozen=True):
    """A project of which only some services start. Its build raises DeployedMeanwhile."""

    started: Collection[str]

    def build(
        self, session: Session, compiled: Compilation, review: Review, workspace: ExitStack
    ) -> list[BuiltRelease]:
        (release,) = super().build(session, compiled, review, workspace)
        latest = ClusterView.fetch(session.connection.agent)
        if release.name in latest.projects and not latest.is_setup_only(release.name):
            raise DeployedMeanwhile
        return [release.with_spec(restrict_release(release.spec, self.started))]
