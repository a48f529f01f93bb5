"""`manor releases`: list a project's releases, with where each came from and what became of it."""

from __future__ import annotations

from datetime import datetime
from typing import Final

from manor.cli.runner import Command, Context
from manor.config.errors import shortened
from manor.deployment.safeguard import fetch_origins
from manor.deployment.services import ClusterView, role_state
from manor.verwalter.projects.releases import ReleaseInfo, list_releases

SUBJECT_MAX: Final = 40


def _row(release: ReleaseInfo) -> tuple[str, ...]:
    result = f"{release.result}: {release.reason}" if release.reason else release.result
    if release.result == "replaced" and not release.kept:
        result += ", no longer kept"
    if (origin := release.origin) is None:
        return release.version, "-", "-", "-", result
    moment = datetime.fromtimestamp(origin.deployed_at // 1000).astimezone()
    commit = (
        f"{origin.commit[:8]}{'+' * origin.dirty} {shortened(origin.subject or '', SUBJECT_MAX)}"
        if origin.commit
        else "-"
    )
    return release.version, f"{moment:%Y-%m-%d %H:%M}", commit, origin.deployer, result


def _run(context: Context) -> None:
    project = context.project.name
    view = ClusterView.fetch(context.agent)
    role, origins = view.project(project), fetch_origins(context.agent, project)
    if origins is None:
        context.warn("the nodes are too old to tell times and commits; upgrade them with `manor setup`")
    releases = list_releases(role, role_state(view.schedule, project), origins or {})
    context.print_listing(releases, ("VERSION", "DEPLOYED", "COMMIT", "BY", "RESULT"), list(map(_row, releases)))


main = Command(
    "releases",
    "List this project's releases, newest first.",
    _run,
    project=True,
    json="print JSON instead of a table",
    epilog="A `+` after a commit means that there were uncommitted changes.",
)
