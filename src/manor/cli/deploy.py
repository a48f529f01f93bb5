"""`manor deploy`: build, deliver and roll out a project's roles, or roll them back.

The steps: compile a Compose file (`deploy_compose.py`), build (`build_images.py`), assemble the release (`release.py`),
deliver the images, start the update and follow it to its end.
"""

from __future__ import annotations

import argparse
import graphlib
import itertools
import sys
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

from manor.cli.build_images import build_roles
from manor.cli.cached_reads import CachedReads
from manor.cli.clusters import DEFAULT, Cluster, act
from manor.cli.logs import NODES_AT_ONCE, read_output
from manor.cli.project import FILE, NoProject, choose_cluster, find_project, wanted_roles
from manor.cli.publish_release import publish_release
from manor.cli.published_routes import check_routes, site_urls
from manor.cli.push import open_upload_channel
from manor.cli.release import DeployFailed, Release, declare_role, release_of
from manor.cli.release_diff import describe_changes, undelivered_images
from manor.cli.runner import INTERRUPTED as INTERRUPTED
from manor.cli.runner import Command, Context, Parser
from manor.config.errors import ManorError
from manor.delivery.names import check_role_version
from manor.delivery.progress import Display
from manor.delivery.push import Options, encode_release, push
from manor.delivery.retry import retrying
from manor.http.client import Client, ClientError, NoConnection, Refused
from manor.kernel.threads import preload_msgspec_types
from manor.verwalter.api.output_page import OutputLine
from manor.verwalter.health.client import fetch_problems
from manor.verwalter.models import Kind, Problem

POLL_S: Final = 0.25
SEEN_WITHIN_S: Final = 10.0  # a schedule lists only the newest versions: then the scheduler itself has the last word
SEEN_POLL_S: Final = 0.1
FIRST_RELEASE_WITHIN_S: Final = 180.0  # without progress
LEADER_WITHIN_S: Final = 180.0
ROLLBACK_WITHIN_S: Final = 180.0
BLOCKING: Final = (Kind.ROLE_FROZEN, Kind.RENDER_FAILED, Kind.UNPLACEABLE, Kind.CRASH_LOOP)  # shown while waiting
LAST_LINES: Final = 10


def _arguments(parser: Parser) -> None:
    add = parser.add_argument
    add("roles", metavar="ROLE", nargs="*", help=f"roles to deploy (default: all roles of {FILE})")
    add("--version", metavar="V", help="name of the new release, such as v1.4.0 (default: vYYYYMMDD.N)")
    add("--no-build", action="store_true", help="deploy the images as last built")
    add("--no-follow", action="store_true", help="exit once the updates have started")
    add("--rollback", action="store_true", help="roll back to the version that served before, or undo a running update")
    add("--pull", action="store_true", help="fetch base images and downloads again")
    add("--dry-run", action="store_true", help="list what would be built, sent and replaced, and change nothing")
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
    return deploy(options, context.display)


def deploy(options: argparse.Namespace, display: Display) -> int:
    found = find_project(Path.cwd())
    if found is None or not found[1].roles or options.file:
        return _deploy_compose(options, options.cluster or (found and found[1].cluster), display)
    directory, project = found
    if options.show or options.project_name or options.profile or options.env_file or options.remove_orphans:
        raise NoProject(f"{directory / FILE} names roles, so no Compose file is read; name one with -f")
    cluster = choose_cluster(options.cluster or project.cluster)
    roles = wanted_roles(project, options.roles)
    agent = cluster.any_agent()
    if options.rollback:
        return _roll_back_all(options, cluster, agent, list(roles), display)
    if not build_roles(options, directory, roles, display):
        return 0
    releases = [release_of(directory, name, role) for name, role in roles.items()]
    return _roll_out(options, cluster, CachedReads(agent), releases, display)


def _deploy_compose(options: argparse.Namespace, cluster_name: str | None, display: Display) -> int:
    from manor.cli.deploy_compose import ComposeDeployment
    from manor.compose.parser.loader import NoComposeFile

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
    reads = CachedReads(agent)
    present = reads.get("/v1/roles").get(compose.name) or {}
    role = compose.prepare(reads, present, _destination(present), display)
    if not build_roles(options, compose.root, {compose.name: role}, display, compose.vagga_file):
        return 0
    return _roll_out(options, cluster, reads, [compose.release(role, display)], display)


def _roll_back_all(
    options: argparse.Namespace, cluster: Cluster, agent: Client, roles: list[str], display: Display
) -> int:
    present = agent.get("/v1/roles")
    targets = {name: previous_version(name, present.get(name) or {}) for name in roles}
    for name, version in targets.items():
        if options.dry_run:
            display.say(f"{name}: would roll back to {version}")
        elif "rollback_to" in present[name]:
            _act(agent, name, action="rollback", version=version)
            display.node(name, f"rolling back to {version}")
        else:
            roll_back(agent, name, version, present[name].get("update"), display)
    return follow_all(cluster, agent, targets, display, follow=not (options.no_follow or options.dry_run))


def _roll_out(
    options: argparse.Namespace, cluster: Cluster, reads: CachedReads, releases: list[Release], display: Display
) -> int:
    agent, present = reads.agent, reads.get("/v1/roles")
    for one in releases:
        declare_role(reads, one, present.get(one.name) or {}, display)
    domains = check_routes(reads, releases, present)
    changed = [one for one in releases if differs(agent, one, present.get(one.name) or {})]
    if not changed:
        names = [one.name for one in releases if not options.dry_run]
        running = {name: target for name in names if (target := update_target(present.get(name) or {})) is not None}
        if not running:
            display.say("nothing has changed")
            for name in names:
                if waits_for := present[name].get("waits_for"):
                    display.say(f"warning: {name} still waits for {waits_for}; see `manor status`")
                elif (ready := present[name].get("ready", 0)) < (wanted := present[name].get("wanted", 0)):
                    display.say(f"warning: {name} has only {ready} of {wanted} instances ready; see `manor status`")
            return 0
        return follow_all(cluster, agent, running, display, follow=not options.no_follow)
    if options.dry_run:
        for one in changed:
            for line in describe_changes(agent, one, (present.get(one.name) or {}).get("version")):
                display.say(f"{one.name}: {line}")
        return 0
    version = options.version or next_version(present, datetime.now(UTC))
    for one in changed:
        check_role_version(one.name, version)
        one.version = version
    deliver_all(cluster, agent, changed, present, display, renumber=not options.version)
    for one in changed:
        begin(agent, one, display)
    status = follow_all(
        cluster, agent, {one.name: one.version for one in changed}, display, follow=not options.no_follow
    )
    for url in site_urls(agent, domains) if status == 0 else ():
        display.say(url)
    return status


# --- deliver ----------------------------------------------------------------------------------------------------------


def differs(agent: Client, release: Release, present: Mapping[str, Any]) -> bool:
    """Whether the release differs from the one that is running or being rolled out.

    The node compares: it accepts the same content under an existing version, and responds 409 to anything else.
    """
    current = _destination(present)
    if not current:
        return True
    path = f"/v1/delivery/runtime/{release.name}/{current}?compare=1"
    try:
        retrying(lambda: agent.send("PUT", path, encode_release(release.metadata)))
    except Refused as error:
        if error.status == 409:
            return True
        raise
    return False


def next_version(present: Mapping[str, Any], now: datetime) -> str:
    """The next `vDATE.N` that no role has used."""
    prefix = f"v{now:%Y%m%d}."
    known = [role.get("version") or "" for role in present.values()]
    for key in ("versions", "failed_versions", "bad_versions"):
        known += [version for role in present.values() for version in role.get(key) or ()]
    numbers = [int(v.removeprefix(prefix)) for v in known if v.startswith(prefix) and v[len(prefix) :].isdecimal()]
    return f"{prefix}{max(numbers, default=0) + 1}"


def deliver_all(
    cluster: Cluster,
    agent: Client,
    releases: Sequence[Release],
    present: Mapping[str, Any],
    display: Display,
    *,
    renumber: bool = False,
) -> None:
    """Releases of roles linked by `with` arrive in quick succession, the one with the migrations first."""
    graph = {one.name: (present.get(one.name) or {}).get("with") or () for one in releases}
    order, are_linked = list(graphlib.TopologicalSorter(graph).static_order()), any(graph.values())
    for group in [releases] if are_linked else [[one] for one in releases]:
        for one in group:
            deliver(cluster, one, display, publish=False)
        for one in sorted(group, key=lambda one: order.index(one.name)):
            publish_release(agent, one, display, renumber=renumber and not are_linked)
    for one in releases if are_linked else ():
        seen_release(agent, one)


def deliver(cluster: Cluster, release: Release, display: Display, *, publish: bool = True) -> None:
    """Send the images, then the release: no scheduler sees a version before its images have arrived."""
    agent, way = retrying(lambda: open_upload_channel(cluster))
    missing = undelivered_images(agent, release) if release.other_images else {}
    others = [(name, path, None) for name, path in missing.items() if name != release.image_name]
    for name, path, metadata in (*others, (release.image_name, release.image, release.metadata if publish else None)):
        options = Options(
            image=path, sandbox=release.sandbox, name=name, way=way, has_responded=True,
            role=release.name, version=release.version, metadata=metadata,
        )  # fmt: skip
        if push(options, agent, display):
            raise DeployFailed(f"{release.name}: the image {name} was not delivered everywhere")


# --- roll out ---------------------------------------------------------------------------------------------------------


def begin(agent: Client, release: Release, display: Display) -> None:
    """Start the update, unless it starts by itself. A rollback that is still running is waited for."""
    deadline, refusal, was_rolling_back = time.monotonic() + ROLLBACK_WITHIN_S, None, False
    while True:
        present = seen_release(agent, release)
        if update_target(present) == release.version or present.get("version") in (None, release.version):
            return
        is_rolling_back = (present.get("update") or {}).get("direction") == "backward"
        if refusal is not None and (not (was_rolling_back or is_rolling_back) or time.monotonic() > deadline):
            raise refusal
        was_rolling_back = is_rolling_back
        try:
            start_update(agent, release.name, release.version, display)
        except DeployFailed as error:
            refusal = error
        except ClientError as error:  # the leader may have started it nonetheless
            if getattr(error, "status", 504) != 504 or time.monotonic() > deadline:
                raise
            time.sleep(POLL_S)
        else:
            return
        if was_rolling_back:
            display.node(release.name, "waiting for the rollback to finish")
            time.sleep(POLL_S)


def seen_release(agent: Client, release: Release) -> Mapping[str, Any]:
    """Wait until the scheduler lists the release, and return the role."""
    deadline = time.monotonic() + SEEN_WITHIN_S
    while True:
        role: dict[str, Any] = retrying(lambda: agent.get("/v1/roles")).get(release.name) or {}
        listed = [*(role.get("versions") or ()), *(role.get("bad_versions") or ())]
        if not listed or release.version in listed or time.monotonic() > deadline:
            return role
        time.sleep(SEEN_POLL_S)


def start_update(agent: Client, role: str, version: str, display: Display) -> None:
    _act(agent, role, action="start_update", version=version)
    display.node(role, f"starting the update to {version}")


def roll_back(agent: Client, role: str, version: str, update: Mapping[str, Any] | None, display: Display) -> None:
    """Roll back with an older or custom scheduler, which has no `rollback` action."""
    if update is None:
        start_update(agent, role, version, display)
    elif update.get("direction", "forward") == "forward":
        _act(agent, role, action="revert")


def _act(agent: Client, role: str, **action: str) -> None:
    answer = act(agent, role=role, **action)
    if not answer.get("ok", True):
        raise DeployFailed(f"{role}: {answer.get('error')}")


def previous_version(name: str, role: Mapping[str, Any]) -> str:
    """The rollback target. If the scheduler names none: the source of the update, or the newest older good version."""
    if "rollback_to" in role:
        if role["rollback_to"] is None:
            raise DeployFailed(f"{name}: no good version served before {role.get('version')}; nothing was rolled back")
        return str(role["rollback_to"])
    if role.get("update"):
        return str(role["update"]["from"])
    versions, present = role.get("versions") or [], role.get("version")  # the newest first
    older = versions[versions.index(present) + 1 :] if present in versions else versions
    unfit = {*(role.get("failed_versions") or ()), *(role.get("bad_versions") or ())}
    good = next((version for version in older if version not in unfit), None)
    if good is None:
        raise DeployFailed(f"{name}: there is no good version before {present}")
    return str(good)


def update_target(role: Mapping[str, Any]) -> str | None:
    update = role.get("update") or {}
    return update.get("to") if update.get("direction", "forward") == "forward" else None


def follow_all(cluster: Cluster, agent: Client, targets: Mapping[str, str], display: Display, *, follow: bool) -> int:
    """Wait until every role runs its version. Raises DeployFailed if one is rolled back or does not come up."""
    if not follow:
        return 0
    left = dict(targets)
    progressed_at, stages, explained = time.monotonic(), set(), set()
    begun: set[str] = set()
    overtaken: dict[str, Progress | None] = {}
    led_at = progressed_at
    while left:
        overtaken_before, overtaken = overtaken, {}
        try:
            roles, problems = agent.get("/v1/roles"), fetch_problems(agent).problems
        except NoConnection:
            agent = cluster.another_agent()  # others go on with the update
            continue
        if lost := next((one for one in problems if one.kind == Kind.NO_LEADER or one.subject == "leader"), None):
            if time.monotonic() - led_at > LEADER_WITHIN_S:
                raise DeployFailed(f"{lost.message}; the update continues afterwards, run this command to follow it")
            for name in left:
                display.node(name, "waits for a leader")
            time.sleep(POLL_S)
            agent = cluster.another_agent()
            continue
        led_at = time.monotonic()
        for name, version in list(left.items()):
            role = roles.get(name) or {}
            if (stage := (name, role.get("version"), role.get("ready"), role.get("waits_for"))) not in stages:
                stages.add(stage)
                progressed_at = time.monotonic()
            own_problems = [one for one in problems if one.role == name]
            state = progress(role, version, own_problems)
            if _destination(role) == version:
                begun.add(name)
            elif name in begun and state.failure is None:
                overtaken[name] = _overtaken(role, version)
                if overtaken_before.get(name):  # one response may come from a node that is just rejoining
                    state = overtaken[name] or state
            display.node(name, state.text, state.percent)
            if state.failure is not None:
                raise DeployFailed(f"{name}: {state.failure}{last_log_lines(agent, name, roles[name], version)}")
            if name not in explained and _is_retrying(role, own_problems):
                explained.add(name)
                display.say(f"{name}: retrying after a failure{last_log_lines(agent, name, role, version)}")
            if state.done:
                del left[name]
        if not left:
            break
        if time.monotonic() - progressed_at > FIRST_RELEASE_WITHIN_S and not any(
            (roles.get(name) or {}).get("update") for name in left
        ):
            name = next(iter(left))
            role = roles.get(name) or {}
            details = describe_problems(agent, role, name) + last_log_lines(agent, name, role, left[name])
            raise DeployFailed(f"{name}: does not come up{details}")
        time.sleep(POLL_S)
    display.done({"roles": dict(targets)})
    return 0


def _destination(role: Mapping[str, Any]) -> str | None:
    return update_target(role) or role.get("version")


def _overtaken(role: Mapping[str, Any], version: str) -> Progress | None:
    """The result for a version that was rolling out earlier, if somebody has started another since."""
    if role.get("version") == version:
        return Progress(f"{version}; an update to {_destination(role)} has started since", 100, done=True)
    if role.get("rollback_to") == version:
        return Progress("replaced", failure=f"the update to {version} is over, but {role.get('version')} runs")
    return None


def _is_retrying(role: Mapping[str, Any], problems: Sequence[Problem]) -> bool:
    """A first release has nothing to roll back to, so its failed migrations and instances are started again."""
    has_failed = "which failed" in (role.get("waits_for") or "") or any(one.kind == Kind.CRASH_LOOP for one in problems)
    return has_failed and not role.get("update")


def describe_problems(agent: Client, role: Mapping[str, Any], name: str | None = None) -> str:
    """What the role waits for and the cluster's problems with it, as indented lines for an error."""
    found = [f"waits for {role['waits_for']}"] if role.get("waits_for") else []
    for problem in retrying(lambda: fetch_problems(agent)).problems:
        if problem.role == (name or role.get("sandbox")) or (problem.role is None and problem.severity == "critical"):
            found.append(f"{problem.message}; {problem.remedy}")
    return "".join(f"\n    {text}" for text in found[:LAST_LINES])


@dataclass(frozen=True, slots=True)
class Progress:
    text: str
    percent: int | None = None
    done: bool = False
    failure: str | None = None


def progress(role: Mapping[str, Any], version: str, problems: Sequence[Problem] = ()) -> Progress:
    """Summarize a role of `/v1/roles` and its problems for the progress display."""
    update = role.get("update")
    ready, wanted = role.get("ready", 0), role.get("wanted", 0)
    failed = (role.get("failed_versions") or {}).get(version)
    if failed or (update and update.get("direction") == "backward" and update.get("from") != version):
        reason = (failed or update or {}).get("reason") or "at an operator's request"
        return Progress("rolled back", failure=f"{version} was rolled back: {reason}")
    if why := (role.get("bad_versions") or {}).get(version):
        return Progress("refused", failure=f"{version} cannot be used: {why}")
    errors = [f"{node}: {error}" for node, error in (role.get("failed") or {}).items()]
    causes = [one.message.removeprefix(f"{one.role}: ") for one in problems if one.kind in BLOCKING] or errors
    trouble = f"; {causes[0]}" if causes else ""
    if update:
        waits = f", waits for {update['waits_for']}" if update.get("waits_for") else ""
        return Progress(f"{update.get('step') or 'updating'} to {version}{waits}{trouble}", update.get("percent"))
    if role.get("version") != version:
        return Progress(f"waits for {version} to begin{trouble}")
    missing = "".join(
        f"; `{daemon}` is declared, but {why}" for daemon, why in (role.get("missing_daemons") or {}).items()
    )
    if role.get("waits_for"):
        return Progress(f"waits for {role['waits_for']}{trouble}")
    if missing and not wanted:
        return Progress("nothing to run", failure=f"nothing runs{missing}")
    is_crashing = any(one.kind == Kind.CRASH_LOOP for one in problems)  # it may be ready between two crashes
    if ready < wanted or is_crashing or (not wanted and "rollback_to" not in role):
        return Progress(f"{ready} of {wanted} ready{trouble}", 100 * ready // max(1, wanted))
    return Progress(f"{version}, {ready} of {wanted} ready{missing}", 100, done=True)


def last_log_lines(agent: Client, name: str, role: Mapping[str, Any], version: str) -> str:
    """The last output of the role's processes on all nodes, for an error; only of the failed ones, if known."""
    entries = (role.get("failed_versions") or {}).get(version, {}).get("entries") or [""]

    def ask(place: tuple[str, str]) -> list[tuple[str, OutputLine]]:
        node, entry = place
        try:
            part = read_output(agent, name, node, last=LAST_LINES, **({"process": entry} if entry else {}))
        except ClientError:
            return []
        return [(node, line) for line in part.lines]

    preload_msgspec_types()
    with ThreadPoolExecutor(NODES_AT_ONCE) as pool:
        found = [one for lines in pool.map(ask, itertools.product(role.get("nodes") or (), entries)) for one in lines]
    found.sort(key=lambda one: one[1].at)
    return "".join(f"\n    {node} {line.instance}: {line.shown}" for node, line in found[-LAST_LINES:])


main = Command(
    "deploy",
    "Build, deliver and roll out what changed, and follow it.",
    _run,
    _arguments,
    project=True,
    json="print progress as JSON, one object per line",
    interrupted="the update continues, run the same command to follow it",
)
