"""`manor deploy`: build, deliver and roll out a project's roles, or roll them back.

The steps: check, build and assemble, with `deployment/assemble/`. `deployment/change.py` does the rest.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

from msgspec import structs

from manor.cli.clusters import DEFAULT, Cluster
from manor.cli.habits import PULL_POLICIES
from manor.cli.project import FILE, NoProject, choose_cluster, find_project, wanted_roles
from manor.cli.projects.changes import add_allow_empty, add_hazard_options
from manor.cli.projects.password_check import check_passwords
from manor.cli.projects.rollback import roll_back_projects
from manor.cli.runner import INTERRUPTED as INTERRUPTED
from manor.cli.runner import Command, Context, Parser
from manor.client.connection import Connection
from manor.compose.parser.loader import NoComposeFile
from manor.compose.parser.model import Project
from manor.compose.parser.resolve import shown_path
from manor.config.errors import ManorError, visible
from manor.delivery.names import check_role_version
from manor.delivery.progress import Display, QuietDisplay
from manor.deployment.assemble.build_images import build_roles, needs_node
from manor.deployment.assemble.compose_project import ComposeDeployment
from manor.deployment.assemble.directory_lock import lock_generated_files
from manor.deployment.assemble.executables import require_executables
from manor.deployment.assemble.finish import finish_native
from manor.deployment.assemble.from_images import release_of
from manor.deployment.assemble.lost_variables import record_sources
from manor.deployment.assemble.overlap_room import fit_updates
from manor.deployment.assemble.preflight import check_native_roles, check_project, require_right_to_deploy
from manor.deployment.assemble.route_check import check_routes
from manor.deployment.assemble.safeguard import Safeguard
from manor.deployment.assemble.sandbox_check import declare_role
from manor.deployment.assemble.shared_secrets import find_shared_secrets
from manor.deployment.change import apply_changes, preload_steps
from manor.deployment.manifest import ProjectRole
from manor.deployment.options import DeployOptions
from manor.deployment.plan.requests import deployment_of
from manor.deployment.plan.review import describe_manual_counts
from manor.deployment.plan.steps import Plan
from manor.deployment.queries import fetch_role, fetch_roles
from manor.deployment.question import OnHazard, choose_reaction
from manor.deployment.release import BuiltRelease, DeployFailed
from manor.deployment.services import schedule_of
from manor.deployment.session import Session
from manor.http.client import Client
from manor.model.responses import RoleInfo
from manor.vagga.builder_choice import BuilderKind, add_builder_option


def _arguments(parser: Parser) -> None:
    add = parser.add_argument
    add("roles", metavar="ROLE", nargs="*", help=f"only without a Compose file: roles of {FILE} (default: all)")
    add("--version", metavar="V", help="name of the new release, such as v1.4.0 (default: vYYYYMMDD.N)")
    add("--no-build", action="store_true", help="deploy the images as last built")
    until = parser.add_mutually_exclusive_group().add_argument
    until("--no-follow", action="store_true", help="exit once the updates have started")
    until("--wait-for-verdict", action="store_true", help="wait until the release is judged, and fail if it is worse")
    add("--rollback", action="store_true", help=argparse.SUPPRESS)  # a released spelling of `manor rollback`
    add("--pull", action="store_true", help="fetch base images and downloads again")
    add_builder_option(parser)
    add("--backup", action="store_true", help="back up the volumes first, and stop if that fails; needs root on nodes")
    add("--dry-run", action="store_true", help="build, print the plan and the guarantees, and change nothing")
    add("-v", "--verbose", action="store_true", help="show the build's output, the uploads and the scheduler's steps")
    add_hazard_options(parser, "on another repository, an older commit, or data that a service would no longer find")
    add_allow_empty(parser)
    add = parser.add_argument_group("Compose projects").add_argument
    add("--remove-orphans", action="store_true", help="stop services that are no longer in the file")
    add(
        "--show",
        nargs="?",
        const="native",
        choices=("native", "compose"),
        help="print the generated native files, or the resolved Compose file as JSON, and exit",
    )


def _run(context: Context) -> int:
    arguments = context.options
    options = structs.replace(
        DeployOptions.of(arguments),
        file=arguments.compose_files,
        env_file=arguments.env_files,
        profile=arguments.profiles,
    )
    return deploy(options, context.display if arguments.verbose or arguments.json else QuietDisplay(context.display))


def deploy(options: DeployOptions, display: Display) -> int:
    options = DeployOptions.of(options)  # released callers pass parsed arguments
    manifest = find_project(Path.cwd())
    if manifest is None or not manifest[1].roles or options.file:
        with ExitStack() as lock:
            deploy_project(options, options.cluster or (manifest[1].cluster if manifest else None), display, lock)
        return 0
    directory, project = manifest
    if options.show or options.project_name or options.profile or options.env_file or options.remove_orphans:
        raise NoProject(f"{directory / FILE} names roles, so no Compose file is read; name one with -f")
    cluster = choose_cluster(options.cluster or project.cluster)
    roles = wanted_roles(project, list(options.roles))
    agent = cluster.any_agent()
    session = Session(Connection(agent), display, cluster)
    if options.rollback:
        roll_back_projects(session, list(roles), options)
        return 0
    reads = session.connection
    if not options.dry_run:
        for name in roles:
            require_right_to_deploy(reads, name)
    _check_options(options, cluster, agent, list(roles), display)
    _refuse_unplaceable(options, check_native_roles(reads, directory, roles), display)
    safeguard = _safeguard(options, reads, directory, display)
    safeguard.check_roles(roles)
    build_roles(options, directory, roles, display, None, preload_steps)
    releases = [finish_native(release_of(directory, name, role)) for name, role in roles.items()]
    _roll_out(options, session, safeguard.check_releases(releases), safeguard.unconfirmed)
    return 0


def _check_options(options: DeployOptions, cluster: Cluster, agent: Client, roles: list[str], display: Display) -> None:
    for name in roles:
        check_role_version(name, options.version or "v1")
    if options.backup and not options.dry_run:
        from manor.cli.data.backup_first import require_backups
        from manor.volume_operations.access import VolumeAccess

        require_backups(VolumeAccess(cluster, agent, display.say), roles)


def _refuse_unplaceable(options: DeployOptions, lines: list[str], display: Display) -> None:
    """Raise DeployFailed for services that cannot be placed.

    It only warns in a dry run, or with `--no-follow`, whose user may be about to add a node.
    """
    if lines and not (options.no_follow or options.dry_run):
        raise DeployFailed("\n".join(lines) + " (--no-follow deploys it anyway)")
    for line in lines:
        display.say(f"warning: {line}")


def _safeguard(options: DeployOptions, reads: Connection, directory: Path, display: Display) -> Safeguard:
    reaction = choose_reaction(strict=options.strict, may_ask=options.may_ask)
    if reaction is OnHazard.ASK:
        reaction = OnHazard.ASK_LATER
    return Safeguard(reads, directory, reaction, display, options.env_file or ())


def _review_env_files(
    options: DeployOptions, project: Project, deployed: Sequence[str], safeguard: Safeguard, display: Display
) -> None:
    """Name the env files, and warn of another environment's secrets. Raises DeployFailed to stop the deployment."""
    files = list(dict.fromkeys(shown_path(file) for file in project.env_files))
    if files:
        display.say(visible(f"{project.name}: variables are read from {', '.join(files)}"))
    shared = find_shared_secrets(project, options, deployed)
    if shared is None:
        return
    if shared.is_hazard:
        safeguard.confirm([shared.message])
    else:
        display.say(f"warning: {shared.message}")


def deploy_project(
    options: DeployOptions,
    cluster_name: str | None,
    display: Display,
    lock: ExitStack,
    adjust: Callable[[BuiltRelease], BuiltRelease] = lambda release: release,
) -> str | None:
    """Build and deploy a Compose project, and return the version of its new release, if there is one.

    `adjust` returns the release to deploy instead of the built one.
    """
    if options.pull and options.roles and options.roles[0] in PULL_POLICIES:
        pull = options.roles[0] == "always"
        options = structs.replace(options, roles=options.roles[1:], pull=pull, keep_tags=not pull)
    try:
        compose = ComposeDeployment(options)
    except NoComposeFile:
        raise NoProject(
            f"compose.yaml or {FILE} not found in this directory or its parents; run `manor init`"
        ) from None
    if set(options.roles) - {compose.name}:
        raise NoProject("a Compose project is deployed as a whole, and only changed services restart; name none")
    if options.show:
        shown = compose.show(options.show, cluster_name or DEFAULT)
        sys.stdout.buffer.write(f"{shown}\n".encode(errors="surrogateescape"))  # UTF-8 files, whatever the locale
        return None
    try:
        cluster = choose_cluster(cluster_name)
        agent = cluster.any_agent()
    except ManorError:
        compose.compile()  # errors in the file come first
        raise
    session = Session(Connection(agent), display, cluster)
    if options.rollback:
        roll_back_projects(session, [compose.name], options)
        return None
    lock.enter_context(lock_generated_files(compose.root, display))
    reads = session.connection
    deployed_role = fetch_role(reads, compose.name)
    role = compose.prepare(reads, deployed_role, deployed_role.destination, display)
    assert compose.native is not None
    _check_options(options, cluster, agent, [compose.name], display)
    _refuse_unplaceable(options, check_project(reads, compose.project, compose.native), display)
    deployed = [name for name, listed in fetch_roles(reads).items() if listed.destination]
    safeguard = _safeguard(options, reads, compose.project.directory, display)
    _review_env_files(options, compose.project, deployed, safeguard, display)
    compose_file = visible(Path(compose.project.file).name)
    safeguard.check_project(compose.native, is_named=bool(options.project_name), compose_file=compose_file)
    safeguard.record_variables(record_sources(compose.project))
    with ExitStack() as node_build:
        release = _build_project(options, session, compose, role, node_build)
        release = adjust(release)
        if release.deliver_images is None:
            require_executables(compose.project, release)
        releases = safeguard.check_releases([release])
        versions = _roll_out(options, session, releases, safeguard.unconfirmed, compose.kept_orphans, lock.close)
    return versions.get(compose.name)


def _build_project(
    options: DeployOptions, session: Session, compose: ComposeDeployment, role: ProjectRole, node_build: ExitStack
) -> BuiltRelease:
    """Build a Compose project here or on a node, which keeps the images until `node_build` is closed."""
    assert compose.native is not None
    display = session.display
    if options.no_build and (options.builder == BuilderKind.NODE or sys.platform != "linux"):
        raise DeployFailed("--no-build needs images on this computer; leave it out: a node builds only what changed")
    if not options.no_build and needs_node(compose.native.containers, options.builder):
        from manor.deployment.assemble.node_build import open_node_build

        on_node = node_build.enter_context(open_node_build(session.connection.agent, compose, display))
        release = compose.build_release(lambda: on_node.build(role, refresh=options.pull), display, on_node.read_files)
        return replace(release, deliver_images=on_node.deliver)

    def build_here() -> ProjectRole:
        build_roles(options, compose.root, {compose.name: role}, display, compose.vagga_file, preload_steps)
        return role

    try:
        return compose.build_release(build_here, display)
    except DeployFailed:
        from manor.deployment.assemble.unknown_accounts import require_accounts

        require_accounts(compose.project, compose.native, compose.vagga_file)
        raise


def _fit_to_cluster(reads: Connection, release: BuiltRelease, display: Display) -> BuiltRelease:
    """Take the last steps of assembling a release, which depend on the cluster as it is after the build."""
    role = fetch_role(reads, release.name)
    release = declare_role(reads, release, role, display)
    return fit_updates(reads, release, role, display.say)


def _roll_out(
    options: DeployOptions,
    session: Session,
    built: Sequence[BuiltRelease],
    unconfirmed: Sequence[str] = (),
    orphans: Sequence[str] = (),
    unlock: Callable[[], None] = lambda: None,
) -> dict[str, str]:
    """Check built releases against the cluster, and deploy them. `unlock` frees their directory.

    Return the new versions by role.
    """
    reads = session.connection
    releases = [_fit_to_cluster(reads, release, session.display) for release in built]
    roles = fetch_roles(reads)
    check_routes(reads, releases, roles)
    for release in releases:
        if release.name in roles:
            schedule = schedule_of(reads.get("/v1/schedule"))
            spec = release.spec
            for warning in describe_manual_counts(schedule, release.name, set(spec.daemons), set(spec.commands)):
                session.display.say(warning)

    def back_up(plans: Sequence[Plan]) -> None:
        changing = [plan.project for plan in plans if not plan.is_empty]
        if options.backup and changing:
            from manor.cli.data.backup_first import back_up_roles
            from manor.volume_operations.access import VolumeAccess

            assert session.cluster is not None
            back_up_roles(VolumeAccess(session.cluster, session.connection.agent, session.display.say), changing)

    changes = [
        deployment_of(reads, release, roles.get(release.name, RoleInfo()), orphans, dry_run=options.dry_run)
        for release in releases
    ]
    unconfirmed = [*unconfirmed, *check_passwords(session, changes, options)]
    return apply_changes(session, changes, options, unconfirmed=unconfirmed, on_accepted=back_up, on_delivered=unlock)


main = Command(
    "deploy",
    "Build, deliver and roll out what changed, and follow it.",
    _run,
    _arguments,
    project=True,
    json="print progress as JSON, one object per line",
    interrupted="nothing was deployed",
)
