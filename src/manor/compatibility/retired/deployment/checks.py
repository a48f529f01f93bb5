"""The released checks of a deployment, which printed, raised or returned lines instead of findings."""

from __future__ import annotations

import functools
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, ParamSpec

from manor.client.connection import Connection
from manor.compatibility.retired.deployment.forms import explain_of
from manor.compose.compiler import CompiledProject
from manor.compose.parser.model import Project
from manor.delivery.origin import Origin
from manor.delivery.progress import Display
from manor.deployment.assemble.built_secrets import check_secret_files
from manor.deployment.assemble.checkout import changes_below, read_checkout
from manor.deployment.assemble.compose_checks import check_cluster, describe_unplaceable
from manor.deployment.assemble.databases import check_dumps
from manor.deployment.assemble.executables import check_executables
from manor.deployment.assemble.native_project import NativeRoles, read_draft
from manor.deployment.assemble.overlap_room import find_crowded_updates
from manor.deployment.assemble.preflight import check_known_options, require_majority
from manor.deployment.assemble.replication_check import find_storage_problem
from manor.deployment.assemble.route_check import check_release_routes, check_routes_of_orphans
from manor.deployment.assemble.sandbox_check import check_declarable, is_declarable, sandbox_problems, sandbox_refusal
from manor.deployment.assemble.shipped_notices import check_shipped_files
from manor.deployment.assemble.unknown_accounts import check_accounts
from manor.deployment.assemble.volume_notices import ExpectedVolumes, check_built_volumes, check_expected_volumes
from manor.deployment.findings import Review
from manor.deployment.manifest import ProjectRole
from manor.deployment.options import DeployOptions
from manor.deployment.plan.review import check_manual_counts
from manor.deployment.queries import fetch_default_sandbox
from manor.deployment.release import BuiltRelease, DeployFailed
from manor.deployment.routes import routes_of
from manor.findings import Finding, Severity, _with_remedy
from manor.http.client import Client
from manor.lithos.formats.sandbox import SandboxConfig
from manor.model.release import ReleaseSpec
from manor.model.responses import RoleInfo
from manor.volume_operations.backup_first import check_backups

P = ParamSpec("P")


def _as_lines(check: Callable[P, Iterable[Finding]]) -> Callable[P, Iterator[str]]:
    @functools.wraps(check)
    def lines(*arguments: P.args, **keywords: P.kwargs) -> Iterator[str]:
        yield from map(str, check(*arguments, **keywords))

    return lines


def _raising(check: Callable[P, Iterable[Finding]]) -> Callable[P, None]:
    @functools.wraps(check)
    def require(*arguments: P.args, **keywords: P.kwargs) -> None:
        Review(print).report(check(*arguments, **keywords))

    return require


describe_manual_counts = _as_lines(check_manual_counts)
require_backups = _raising(check_backups)
describe_volumes = _as_lines(check_built_volumes)
review_dumps = _as_lines(check_dumps)
review_secret_files = _as_lines(check_secret_files)
review_shipped_files = _as_lines(check_shipped_files)
refuse_routes_of_orphans = _raising(check_routes_of_orphans)
refuse_sandbox_errors = _raising(sandbox_refusal)
require_accounts = _raising(check_accounts)
require_executables = _raising(check_executables)


def require_known_options(reads: Connection, declared: object) -> None:
    Review(print).report(check_known_options(reads, declared))


def preview_volumes(
    project: Project,
    native: CompiledProject,
    expected: ExpectedVolumes,
    current: ReleaseSpec,
    existing: Collection[str],
) -> Iterator[str]:
    return map(str, check_expected_volumes(project, native, expected, existing))


def check_project(reads: Connection, project: Project, native: CompiledProject) -> list[str]:
    require_majority(reads)
    Review(print).report(check_cluster(reads, project, native))
    return describe_unplaceable(reads, project, native)


def check_native_roles(reads: Connection, directory: Path, roles: Mapping[str, ProjectRole]) -> list[str]:
    drafts = [read_draft(directory, name, role) for name, role in roles.items()]
    lines = []
    for finding in NativeRoles(DeployOptions(dry_run=True), directory, roles).check(reads, drafts):
        if finding.severity is Severity.ERROR:
            raise DeployFailed(str(finding))
        lines.append(_with_remedy(finding))
    return lines


def check_replication(reads: Connection, role: str, declaration: Mapping[str, Any], at: Callable[[str], str]) -> None:
    if declaration.get("volumes") and (problem := find_storage_problem(reads, role, declaration)):
        volume, text = problem
        raise DeployFailed(f"{at(volume)}: {text}")


def check_routes(
    agent: Client | Connection, releases: Sequence[BuiltRelease], roles: Mapping[str, RoleInfo]
) -> list[str]:
    Review(print).report(check_release_routes(agent, releases, roles))
    declaring = [release for release in releases if not roles.get(release.name, RoleInfo()).is_in_roles_file]
    domains = (route.domain for release in declaring for route in routes_of(release))
    return list(dict.fromkeys(domain for domain in domains if domain and "*" not in domain))


def require_declarable(
    agent: Client | Connection, release: BuiltRelease, present: RoleInfo, say: Callable[[str], None] = lambda _: None
) -> bool:
    Review(say).report(check_declarable(agent, release, present))
    return is_declarable(agent, present)


def declare_role(
    agent: Client | Connection, release: BuiltRelease, present: RoleInfo, display: Display
) -> BuiltRelease:
    if not require_declarable(agent, release, present, display.say):
        return release
    release = release.with_spec(release.spec.with_role())
    default = fetch_default_sandbox(agent)
    if release.name not in default.own_sandboxes and (sandbox := default.parse_config()) is not None:
        check_sandbox(release, sandbox.for_role(release.name), display)
    return release


def check_sandbox(release: BuiltRelease, sandbox: SandboxConfig, display: Display) -> None:
    explain = explain_of(release)
    errors = []
    for name, problem, line in sandbox_problems(release, sandbox):
        text = explain(name, problem) if explain else line
        if problem.warning:
            display.say(f"warning: {text}")
        else:
            errors.append(text)
    refuse_sandbox_errors(release.name, errors)


def fit_updates(reads: Connection, release: BuiltRelease, role: RoleInfo, warn: Callable[[str], None]) -> BuiltRelease:
    for service, warning in find_crowded_updates(reads, release, role).items():
        release = release.with_spec(release.spec.with_update_order(service, "stop-first"))
        warn(str(warning))
    return release


def read_origin(directory: Path) -> Origin:
    return read_checkout(directory).origin


def uncommitted_files(directory: Path) -> list[str]:
    origin, changes = read_checkout(directory)
    return changes_below(origin.directory, changes)
