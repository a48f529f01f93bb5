"""A project's releases, with where each came from and what became of it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal

import msgspec

from manor.delivery.origin import Origin
from manor.verwalter.models import RoleInfo
from manor.verwalter.scheduler.roles.state import RoleState
from manor.verwalter.scheduler.versions import version_key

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
