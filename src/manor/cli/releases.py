"""`manor releases`: list a project's releases, with where each came from and what became of it."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from typing import Final, Literal

import msgspec

from manor.cli.runner import Command, Context
from manor.config.errors import shortened
from manor.delivery.origin import Origin
from manor.deployment.safeguard import fetch_origins
from manor.deployment.services import ClusterView, role_state
from manor.verwalter.models import RoleInfo
from manor.verwalter.scheduler.roles.state import RoleState
from manor.verwalter.scheduler.versions import version_key

SUBJECT_MAX: Final = 40

Result = Literal["current", "deploying", "replaced", "rolled back", "failed", "refused", "inactive"]


class ReleaseInfo(msgspec.Struct, kw_only=True):
    version: str
    result: Result
    reason: str | None = None
    origin: Origin | None = None
    kept: bool = True  # the nodes keep its images, so it can be rolled back to


def list_releases(role: RoleInfo, state: RoleState | None, origins: Mapping[str, Origin | None]) -> list[ReleaseInfo]:
    """Newest first. Releases of older clients have no time, and come last."""
    served = {state.previous, *state.earlier} if state is not None else set()
    releases = []
    for version in {*role.versions, *role.failed_versions, *role.bad_versions, *origins}:
        release = ReleaseInfo(
            version=version, result="inactive", origin=origins.get(version), kept=version in role.versions
        )
        if failure := role.failed_versions.get(version):
            release.result, release.reason = ("rolled back", None) if failure.manual else ("failed", failure.reason)
        elif version == role.version:
            release.result = "current"
        elif role.update is not None and version == role.update.to:
            release.result = "deploying"
        elif version in role.bad_versions:
            release.result, release.reason = "refused", role.bad_versions[version]
        elif version in served:
            release.result = "replaced"
        releases.append(release)
    return sorted(
        releases, key=lambda one: (one.origin.deployed_at if one.origin else 0, version_key(one.version)), reverse=True
    )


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
