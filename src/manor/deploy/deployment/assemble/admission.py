"""Check built releases against the cluster, and fit them to it. Someone else may have deployed during the build."""

from __future__ import annotations

from collections.abc import Sequence

from manor.deploy.client.connection import Connection
from manor.deploy.deployment.assemble.assets import check_assets
from manor.deploy.deployment.assemble.databases import check_dumps
from manor.deploy.deployment.assemble.executables import check_executables
from manor.deploy.deployment.assemble.overlap_room import find_crowded_updates
from manor.deploy.deployment.assemble.route_check import check_release_routes
from manor.deploy.deployment.assemble.sandbox_check import check_declarable, check_default_sandbox, is_declarable
from manor.deploy.deployment.findings import Review
from manor.deploy.deployment.queries import fetch_role, fetch_roles
from manor.deploy.deployment.release import BuiltRelease


def admit_releases(connection: Connection, built: Sequence[BuiltRelease], review: Review) -> list[BuiltRelease]:
    """Return the releases as they will be published. Raises ManorError."""
    releases = [_admit(connection, release, review) for release in built]
    review.report(check_release_routes(connection, releases, fetch_roles(connection)))
    return releases


def _admit(connection: Connection, release: BuiltRelease, review: Review) -> BuiltRelease:
    if release.compose is not None and release.node_build is None:
        review.report(check_executables(release.compose, release))
    if release.compose is not None:
        review.report(check_assets(release.compose, release))
    review.report(check_dumps(release))

    present = fetch_role(connection, release.name)
    review.report(check_declarable(connection, release, present))
    if is_declarable(connection, present):
        release = release.with_spec(release.spec.with_role())
        review.report(check_default_sandbox(connection, release))

    crowded = find_crowded_updates(connection, release, present)
    review.report(crowded.values())
    for service in crowded:
        release = release.with_spec(release.spec.with_update_order(service, "stop-first"))
    return release
