"""The steps of `deploy.py` for the roles of a manor.yaml. Functions raise ManorError.

Their files are native already, so compiling only reads a draft of each release: its `role:` section.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path

from msgspec import Struct

from manor.config.findings import Finding, Severity
from manor.deploy.client.connection import Connection
from manor.deploy.deployment.assemble.build_images import build_role_images
from manor.deploy.deployment.assemble.finish import finish_native
from manor.deploy.deployment.assemble.from_images import read_declaration, release_of
from manor.deploy.deployment.assemble.preflight import (
    check_declaration,
    find_obstacles,
    judge_unplaceable,
    require_majority,
    require_right_to_deploy,
)
from manor.deploy.deployment.assemble.provenance import Provenance, fetch_provenance
from manor.deploy.deployment.assemble.route_check import check_release_routes
from manor.deploy.deployment.assemble.sandbox_check import check_declarable, is_declarable
from manor.deploy.deployment.findings import Review
from manor.deploy.deployment.manifest import ProjectRole
from manor.deploy.deployment.options import DeployOptions
from manor.deploy.deployment.queries import fetch_role, fetch_roles
from manor.deploy.deployment.release import BuiltRelease
from manor.deploy.deployment.session import Session
from manor.image_delivery.private_files import check_private_files
from manor.image_delivery.releases import read_release
from manor.model.release import ReleaseSpec

_Drafts = Sequence[BuiltRelease]


class NativeRoles(Struct, frozen=True):
    """Roles of a manor.yaml as a `Deployable`."""

    options: DeployOptions
    directory: Path
    roles: Mapping[str, ProjectRole]

    @property
    def names(self) -> list[str]:
        return list(self.roles)

    def compile(self, session: Session, review: Review, workspace: ExitStack) -> _Drafts:
        if not self.options.dry_run:
            for name in self.roles:
                require_right_to_deploy(session.connection, name)
        return [read_draft(self.directory, name, role) for name, role in self.roles.items()]

    def check(self, connection: Connection, compiled: _Drafts) -> Iterator[Finding]:
        require_majority(connection)
        unplaceable = []
        for draft in compiled:
            if draft.spec.role is None:
                continue
            places = {name: f"{draft.role.release}: {name}" for name in draft.spec.declared("volumes")}
            yield from check_declaration(connection, draft.name, draft.spec, places)
            present = fetch_role(connection, draft.name)
            # This check runs again after the build, and its notices are shown then.
            findings = check_declarable(connection, draft, present)
            yield from (finding for finding in findings if finding.severity is Severity.ERROR)
            if is_declarable(connection, present):
                obstacles = find_obstacles(connection, draft.name, draft.spec.role, {})
                unplaceable += [f"{draft.role.release}: {daemon}: {obstacle.text}" for daemon, obstacle in obstacles]
        yield from check_release_routes(connection, compiled, fetch_roles(connection))
        yield from judge_unplaceable(unplaceable, self.options)

    def provenance(self, connection: Connection, compiled: _Drafts) -> Provenance:
        return fetch_provenance(connection, self.directory, self.roles)

    def build(self, session: Session, compiled: _Drafts, review: Review, workspace: ExitStack) -> list[BuiltRelease]:
        build_role_images(self.options, self.directory, self.roles, session.display)
        releases = [finish_native(release_of(self.directory, name, role)) for name, role in self.roles.items()]
        roots = {name: built.source_of(image).root for built in releases for name, image in built.images().items()}
        for name, root in roots.items():
            review.report(check_private_files(root, name))
        return releases


def read_draft(directory: Path, name: str, role: ProjectRole) -> BuiltRelease:
    """Return the release with nothing but its `role:` section. A file inside an image is known only after the build."""
    declaration = None
    if role.release is not None and ".vagga" not in Path(role.release).parts:
        file = directory / role.release
        if file.exists() and isinstance(read_release(file, "").get("role"), dict):
            declaration = read_declaration(file)
    return BuiltRelease(name, role, directory, "", ReleaseSpec(role=declaration))
