"""`manor deploy`: build, deliver and roll out a project's roles, or roll them back.

The steps: compile a Compose file, build, assemble the release, deliver the images, start the update and follow it.
Delivery and following are imported on demand, because imports are most of a deployment without a change.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from manor.cli.clusters import DEFAULT, Cluster
from manor.cli.habits import PULL_POLICIES
from manor.cli.project import FILE, NoProject, choose_cluster, find_project, wanted_roles
from manor.cli.rollback import finish_rollbacks
from manor.cli.runner import INTERRUPTED as INTERRUPTED
from manor.cli.runner import Command, Context, Parser
from manor.compose.parser.loader import NoComposeFile
from manor.compose.parser.model import Project
from manor.compose.parser.resolve import shown_path
from manor.config.errors import ManorError, visible
from manor.delivery.names import check_role_version
from manor.delivery.progress import Display, QuietDisplay, end_rows, show_step
from manor.deployment.build_images import build_roles, needs_node
from manor.deployment.cached_reads import CachedReads
from manor.deployment.compose_project import ComposeDeployment
from manor.deployment.deprecated import report_replication
from manor.deployment.directory_lock import lock_generated_files
from manor.deployment.manifest import ProjectRole
from manor.deployment.preflight import check_native_roles, check_project, require_right_to_deploy
from manor.deployment.published_routes import check_routes, is_in_roles_file, routes_of
from manor.deployment.release import DeployFailed, Release, declare_role, release_of
from manor.deployment.release_diff import describe_changes, differs
from manor.deployment.rollback import dismiss_rollback, report_abandoned_jobs, start_rollbacks
from manor.deployment.safeguard import Safeguard, choose_reaction
from manor.deployment.scaling import describe_manual_counts
from manor.deployment.served_routes import describe_served
from manor.deployment.services import manual_counts, schedule_of
from manor.deployment.shipped_notices import fetch_shipped_notices, has_shipped_volumes
from manor.deployment.start_times import limit_patience, record_base_images
from manor.deployment.updates import begin, destination, unsettled_version, update_target
from manor.http.client import Client
from manor.vagga.builder_choice import BuilderKind, add_builder_option


def _arguments(parser: Parser) -> None:
    add = parser.add_argument
    add("roles", metavar="ROLE", nargs="*", help=f"only without a Compose file: roles of {FILE} (default: all)")
    add("--version", metavar="V", help="name of the new release, such as v1.4.0 (default: vYYYYMMDD.N)")
    add("--no-build", action="store_true", help="deploy the images as last built")
    until = parser.add_mutually_exclusive_group().add_argument
    until("--no-follow", action="store_true", help="exit once the updates have started")
    until("--wait-for-verdict", action="store_true", help="wait until the release is judged, and fail if it is worse")
    add("--rollback", action="store_true", help="as `manor rollback`, to --version or the one that served before")
    add("--pull", action="store_true", help="fetch base images and downloads again")
    add_builder_option(parser)
    add("--backup", action="store_true", help="back up the volumes first, and stop if that fails; needs root on nodes")
    add("--dry-run", action="store_true", help="build, and list what would change on the cluster")
    add("-v", "--verbose", action="store_true", help="show the build's output, the uploads and the scheduler's steps")
    add = parser.add_mutually_exclusive_group().add_argument
    add("--strict", action="store_true", help="fail on another repository, an older commit or a replaced volume")
    add("-y", "--yes", action="store_true", help="only warn about those, also on a terminal")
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
    options = context.options
    options.file, options.env_file, options.profile = options.compose_files, options.env_files, options.profiles
    return deploy(options, context.display if options.verbose or options.json else QuietDisplay(context.display))


def deploy(options: argparse.Namespace, display: Display) -> int:
    found = find_project(Path.cwd())
    if found is None or not found[1].roles or options.file:
        with ExitStack() as lock:
            return deploy_compose(options, options.cluster or (found and found[1].cluster), display, lock)
    directory, project = found
    if options.show or options.project_name or options.profile or options.env_file or options.remove_orphans:
        raise NoProject(f"{directory / FILE} names roles, so no Compose file is read; name one with -f")
    cluster = choose_cluster(options.cluster or project.cluster)
    roles = wanted_roles(project, options.roles)
    agent = cluster.any_agent()
    if options.rollback:
        return _roll_back_all(options, cluster, agent, list(roles), display)
    reads = CachedReads(agent)
    if not options.dry_run:
        for name in roles:
            require_right_to_deploy(reads, name)
    _check_options(options, cluster, agent, list(roles), display)
    _refuse_unplaceable(options, check_native_roles(reads, directory, roles), display)
    safeguard = _safeguard(options, reads, directory, display)
    safeguard.check_roles(roles)
    build_roles(options, directory, roles, display)
    releases = [release_of(directory, name, role) for name, role in roles.items()]
    for release in releases:  # the files of `--show` must give the release that their Compose file gave
        limit_patience(release)
        record_base_images(release, {})
    safeguard.check_releases(releases)
    return _roll_out(options, cluster, reads, releases, display)


def _check_options(
    options: argparse.Namespace, cluster: Cluster, agent: Client, roles: list[str], display: Display
) -> None:
    for name in roles:
        check_role_version(name, options.version or "v1")
    if vars(options).get("backup") and not options.dry_run:
        from manor.cli.backup_first import require_backups
        from manor.volume_operations.access import VolumeAccess

        require_backups(VolumeAccess(cluster, agent, display.say), roles)


def _refuse_unplaceable(options: argparse.Namespace, lines: list[str], display: Display) -> None:
    """Whoever does not wait for the result may be about to add the node."""
    if lines and not (options.no_follow or options.dry_run):
        raise DeployFailed("\n".join(lines) + " (--no-follow deploys it anyway)")
    for line in lines:
        display.say(f"warning: {line}")


def _safeguard(options: argparse.Namespace, reads: CachedReads, directory: Path, display: Display) -> Safeguard:
    given = vars(options)  # callers of `deploy` from before these options do not set them
    may_ask = not (given.get("yes") or options.json or options.dry_run)
    reaction = choose_reaction(strict=given.get("strict", False), may_ask=may_ask)
    return Safeguard(reads, directory, reaction, display, given.get("env_file") or ())


def _report_env_files(options: argparse.Namespace, project: Project, display: Display, *, is_first: bool) -> None:
    """A project that is named with -p is often a second environment, while `.env` has the values of the first."""
    files = list(dict.fromkeys(shown_path(file) for file in project.env_files))
    if not files:
        return
    text = f"{project.name}: variables are read from {', '.join(files)}"
    if is_first and options.project_name and not options.env_file and shown_path(project.directory / ".env") in files:
        text = f"warning: {text}; if `.env` belongs to another environment, pass --env-file"
    display.say(visible(text))


def deploy_compose(
    options: argparse.Namespace,
    cluster_name: str | None,
    display: Display,
    lock: ExitStack,
    adjust: Callable[[Release], None] = lambda _: None,
) -> int:
    """`adjust` may change the release once it is built."""
    if options.pull and options.roles and options.roles[0] in PULL_POLICIES:
        options.pull = options.roles.pop(0) == "always"
        options.keep_tags = not options.pull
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
        return 0
    try:
        cluster = choose_cluster(cluster_name)
        agent = cluster.any_agent()
    except ManorError:
        compose.compile()  # errors in the file come first
        raise
    if options.rollback:
        return _roll_back_all(options, cluster, agent, [compose.name], display)
    lock.enter_context(lock_generated_files(compose.root, display))
    reads = CachedReads(agent)
    present = reads.get("/v1/roles").get(compose.name) or {}
    role = compose.prepare(reads, present, destination(present), display)
    assert compose.native is not None
    _check_options(options, cluster, agent, [compose.name], display)
    _refuse_unplaceable(options, check_project(reads, compose.project, compose.native), display)
    _report_env_files(options, compose.project, display, is_first=not destination(present))
    safeguard = _safeguard(options, reads, compose.project.directory, display)
    safeguard.check_project(compose.native, is_named=bool(options.project_name))
    builder = vars(options).get("builder")
    if options.no_build and (builder == BuilderKind.NODE or sys.platform != "linux"):
        raise DeployFailed("--no-build needs images on this computer; leave it out: a node builds only what changed")
    if not options.no_build and needs_node(compose.native.containers, builder):
        from manor.deployment.node_build import open_node_build

        with open_node_build(agent, compose, display) as on_node:
            release = compose.build_release(lambda: on_node.build(role, refresh=options.pull), display)
            release.deliver_images = on_node.deliver
            adjust(release)
            safeguard.check_releases([release])
            return _roll_out(options, cluster, reads, [release], display, unlock=lock.close)

    def build_here() -> ProjectRole:
        build_roles(options, compose.root, {compose.name: role}, display, compose.vagga_file)
        return role

    releases = [compose.build_release(build_here, display)]
    adjust(releases[0])
    safeguard.check_releases(releases)
    return _roll_out(options, cluster, reads, releases, display, unlock=lock.close)


def _roll_back_all(
    options: argparse.Namespace, cluster: Cluster, agent: Client, roles: list[str], display: Display
) -> int:
    targets = start_rollbacks(agent, roles, options.version, display, dry_run=options.dry_run)
    if not (options.no_follow or options.dry_run):
        return finish_rollbacks(cluster, agent, targets, display)
    for name, version in targets.items():
        report_abandoned_jobs(agent, name, version, display)
    return 0


def _follow(
    options: argparse.Namespace, cluster: Cluster, agent: Client, targets: dict[str, str], display: Display
) -> int:
    from manor.deployment.follow import follow_all

    return follow_all(cluster, agent, targets, display, follow=not (options.no_follow or options.dry_run))


def _roll_out(
    options: argparse.Namespace,
    cluster: Cluster,
    reads: CachedReads,
    releases: list[Release],
    display: Display,
    unlock: Callable[[], None] = lambda: None,
) -> int:
    """`unlock` is called once the built images are no longer needed, before any wait for the cluster."""
    agent, present = reads.agent, reads.get("/v1/roles")
    for one in releases:
        declare_role(reads, one, present.get(one.name) or {}, display)
    check_routes(reads, releases, present)
    for one in (one for one in releases if one.name in present):
        schedule = schedule_of(reads.get("/v1/schedule"))
        for warning in describe_manual_counts(schedule, one.name, set(one.metadata.get("daemons") or ())):
            display.say(warning)
    changed = [one for one in releases if differs(agent, one, present.get(one.name) or {})]
    declaring = [release for release in releases if not is_in_roles_file(present.get(release.name) or {})]
    if not changed:
        unlock()
        names = [one.name for one in releases if not options.dry_run]
        running = {name: target for name in names if (target := unsettled_version(present.get(name) or {}))}
        if not any(update_target(present[name]) for name in names):
            _report_unchanged({name: present[name] for name in names}, display)
            for name in names:
                dismiss_rollback(agent, name, present[name], display)
        status = 0
        if running:
            status = _follow(options, cluster, agent, running, display)
            _report_shipped_files(options, agent, releases, display)
        is_worse = any((present[name].get("verdict") or {}).get("outcome") == "worse" for name in names)
        if running or is_worse or vars(options).get("wait_for_verdict"):
            _report_verdicts(
                options, cluster, agent, releases, {name: present[name]["version"] for name in names} | running, display
            )
        if status == 0 and not options.dry_run:
            _report_replication(options, agent, releases, display)
            _report_routes(options, agent, declaring, display)
        return status
    if options.dry_run:
        end_rows(display)
        for one in changed:
            overrides = manual_counts(schedule_of(reads.get("/v1/schedule")), one.name) if one.name in present else {}
            counts = {service: override.count for service, override in overrides.items()}
            for line in describe_changes(agent, one, destination(present.get(one.name) or {}), counts):
                display.say(f"{one.name}: {line}")
        return 0
    _deliver(options, cluster, agent, changed, present, display)
    unlock()
    for release in changed:
        show_step(display, release.name, f"deploying {release.version}")
        begin(agent, release, display)
    status = _follow(options, cluster, agent, {one.name: one.version for one in changed}, display)
    _report_shipped_files(options, agent, changed, display)
    _report_verdicts(options, cluster, agent, changed, {one.name: one.version for one in changed}, display)
    if status == 0:
        _report_replication(options, agent, releases, display)
        _report_routes(options, agent, declaring, display)
    return status


def _report_replication(options: argparse.Namespace, agent: Client, releases: list[Release], display: Display) -> None:
    roles = [release.name for release in releases if (release.metadata.get("role") or {}).get("volumes")]
    if roles and options.no_follow:
        display.say("`manor storage status` will show when the volumes are as declared")
    elif roles:
        report_replication(agent, roles, display.say)


def _report_routes(options: argparse.Namespace, agent: Client, releases: list[Release], display: Display) -> None:
    routes = [route for release in releases for route in routes_of(release)]
    if not options.no_follow:
        for line in describe_served(agent, routes, display.say):
            display.say(visible(line))
    elif routes:
        display.say("`manor status` will name any port or domain that is not served")


def _report_verdicts(
    options: argparse.Namespace,
    cluster: Cluster,
    agent: Client,
    releases: list[Release],
    targets: dict[str, str],
    display: Display,
) -> None:
    from manor.deployment.verdicts import report_verdicts, watch_seconds

    if not options.no_follow:
        wait = vars(options).get("wait_for_verdict", False)
        report_verdicts(cluster, agent, targets, display, wait=wait, watch_s=watch_seconds(releases))


def _report_shipped_files(
    options: argparse.Namespace, agent: Client, releases: list[Release], display: Display
) -> None:
    for release in filter(has_shipped_volumes, releases):
        if options.no_follow:
            display.say(f"{release.name}: `manor logs {release.name}` will name any shipped file that is not updated")
            continue
        for notice in fetch_shipped_notices(agent, release.name, release.begun):
            display.say(notice)


def _report_unchanged(roles: Mapping[str, Any], display: Display) -> None:
    end_rows(display)
    display.say("nothing has changed")
    for name, role in roles.items():
        if waits_for := role.get("waits_for"):
            display.say(f"warning: {name} still waits for {waits_for}; see `manor status`")
        elif (ready := role.get("ready", 0)) < (wanted := role.get("wanted", 0)):
            display.say(f"warning: {name} has only {ready} of {wanted} instances ready; see `manor status`")


def _deliver(
    options: argparse.Namespace,
    cluster: Cluster,
    agent: Client,
    changed: list[Release],
    present: Mapping[str, Any],
    display: Display,
) -> None:
    from manor.deployment.upload import deliver_all, next_version

    if vars(options).get("backup"):
        from manor.cli.backup_first import back_up_roles
        from manor.volume_operations.access import VolumeAccess

        back_up_roles(VolumeAccess(cluster, agent, display.say), [release.name for release in changed])
    version = options.version or next_version(present, datetime.now(UTC))
    for one in changed:
        one.version = version
        show_step(display, one.name, "uploading")
    deliver_all(cluster, agent, changed, present, display, renumber=not options.version)


main = Command(
    "deploy",
    "Build, deliver and roll out what changed, and follow it.",
    _run,
    _arguments,
    project=True,
    json="print progress as JSON, one object per line",
    interrupted="the update continues, run the same command to follow it",
)
