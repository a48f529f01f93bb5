"""Problems of roles: releases, placement, readiness, crash loops, rollouts and jobs."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from msgspec import UNSET

from manor.model.health.snapshot import HealthSnapshot
from manor.model.names import name_nodes
from manor.model.responses import InstanceInfo, Kind, Phase, Problem, RoleInfo, Severity
from manor.model.role_errors import RoleError
from manor.model.role_state import LONG_RUN_MS, Run
from manor.model.updates.ways_out import describe_ways_out, find_failed_return
from manor.model.views.compose import is_compose_project
from manor.model.views.held_services import has_startable_data
from manor.model.views.protection import find_live_nodes, protection_of
from manor.model.volume_wait import VolumeCause, VolumeWait
from manor.model.volumes.pin import VolumePin

START_GRACE_MS: Final = 30_000
STUCK_AFTER_MS: Final = 600_000
ONE_OFF_JOB_MS: Final = 900_000  # a failed job without a schedule has no next run that would clear the problem
VOLUME_REMEDIES: Final[dict[VolumeCause, str]] = {
    "unpinned": "It starts once its volume is ready.",
    "locked": "It starts again when that has finished.",
    "node_dead": "Start {node}.",
    "gone": "If {node} still has the data, mount its disk or add the node again.",
    "split": "Bring its volumes together with `manor volumes move`.",
}


def check_roles(snapshot: HealthSnapshot) -> Iterator[Problem]:
    by_daemon: dict[tuple[str, str], list[InstanceInfo]] = defaultdict(list)
    for name, role in snapshot.roles.items():
        for check in (_releases, _rendering, _rolled_back, _stuck, _overdue, _jobs):
            yield from check(snapshot, name, role)
        by_daemon.update({(name, daemon): [] for daemon in role.unplaced})
    for instance in snapshot.instances:
        by_daemon[instance.role, instance.daemon].append(instance)
    for name, role in snapshot.roles.items():
        yield from _unplaceable(snapshot, name, role, by_daemon)
    for (name, daemon), instances in by_daemon.items():
        yield from _crash_loop(snapshot, name, daemon, instances)
        yield from _availability(snapshot, name, daemon, instances)


def _explain_command(snapshot: HealthSnapshot, name: str) -> Sequence[str]:
    if is_compose_project(snapshot.scheduled, name):
        return "manor", "ps", "-p", name
    return "verwalter-ctl", "explain", name


def logs_command(snapshot: HealthSnapshot, name: str, *services: str) -> Sequence[str]:
    if is_compose_project(snapshot.scheduled, name):
        return "manor", "logs", "-p", name, *services
    return "manor", "logs", name


def can_roll_back(role: RoleInfo) -> bool:
    """Return whether `manor rollback` has a target, and is not on its way there already."""
    if role.update is not None:
        return role.update.phase is not Phase.REVERTING and not role.update.rollback
    if role.rollback_to is UNSET:
        return len(role.versions) > 1
    return role.rollback_to is not None


def _releases(snapshot: HealthSnapshot, name: str, role: RoleInfo) -> Iterator[Problem]:
    for version, reason in role.bad_versions.items():
        yield snapshot.problem(
            Kind.RELEASE_UNUSABLE,
            "critical" if role.version is None else "warning",
            f"version {version} cannot be used: {reason}",
            role=name,
            subject=version,
            remedy="Deploy a corrected release, and delete this one from verwalter's `runtime` directory on the nodes.",
        )
    for daemon, reason in role.missing_daemons.items():
        yield snapshot.problem(
            Kind.DAEMON_MISSING,
            "critical",
            f"daemon `{daemon}` is not in the release: {reason}",
            role=name,
            subject=daemon,
            remedy="Correct its name in roles.yaml, or deploy a release that has it.",
        )
    awaits_first_release = role.version is None and role.error == RoleError.NO_VERSION
    if role.error == RoleError.DECLARATION_ROLLED_BACK:  # the role is still scheduled
        yield snapshot.problem(
            Kind.UPDATE_ROLLED_BACK,
            "warning",
            "the change of its settings was rolled back",
            role=name,
            remedy=f"Find the cause in its output and fix it, or try again with `manor restart -p {name}`.",
            command=logs_command(snapshot, name),
        )
    elif role.error is not None and not awaits_first_release:
        yield snapshot.problem(
            Kind.ROLE_FROZEN,
            "critical",
            f"cannot be scheduled: {role.error}",
            role=name,
            remedy="Its instances stay as they are until its declaration or release is fixed.",
        )


def _rendering(snapshot: HealthSnapshot, name: str, role: RoleInfo) -> Iterator[Problem]:
    errors = {
        host: error or "no reason given"
        for host, error in role.failed.items()
        if host not in snapshot.nodes or snapshot.nodes[host].state != "dead"
    }
    if errors:
        remedy = "Fix the template, sandbox or release; the node retries by itself."
        command: Sequence[str] = ("verwalter-ctl", "deployments", name, "--node", min(errors))
        if is_compose_project(snapshot.scheduled, name):
            remedy, command = "Fix what the error names, on the node or in the Compose file; the node retries.", ()
        yield snapshot.problem(
            Kind.RENDER_FAILED,
            "critical",
            f"its configuration cannot be applied on {name_nodes(errors)}: {errors[min(errors)]}",
            role=name,
            errors=errors,
            remedy=remedy,
            command=command,
        )


def _crash_loop(
    snapshot: HealthSnapshot, name: str, daemon: str, instances: Sequence[InstanceInfo]
) -> Iterator[Problem]:
    looping = []
    restarted_at: list[int] = []
    for instance in instances:
        track = snapshot.history.get((instance.node, instance.name))
        if instance.crash_loop or (track and track.is_crash_looping(snapshot.now)):
            looping.append(instance)
            restarted_at += track.restarted_at if track else ()
    if looping:
        hosts, restarts = (
            name_nodes(instance.node for instance in looping),
            sum(instance.restarts for instance in looping),
        )
        role = snapshot.roles[name]
        remedy = "Read its last output."
        if can_roll_back(role) and not any(_rolled_back(snapshot, name, role)):
            remedy += " If a release caused this, roll back."
        yield snapshot.problem(
            Kind.CRASH_LOOP,
            "critical",
            f"{daemon} is in a crash loop on {hosts} ({restarts} restarts){_first_error(looping)}",
            role=name,
            subject=daemon,
            instances=looping,
            since=min(restarted_at, default=None),
            remedy=remedy,
            command=logs_command(snapshot, name, daemon),
        )


def _availability(
    snapshot: HealthSnapshot, name: str, daemon: str, instances: Sequence[InstanceInfo]
) -> Iterator[Problem]:
    """Yield a problem if instances of the daemon are not ready in time.

    An instance in an unknown state counts as neither up nor down: its node has a problem of its own.
    """
    role = snapshot.roles[name]
    unplaced = role.unplaced.get(daemon, 0)
    unready = [instance for instance in instances if not instance.is_up and instance.state != "unknown"]
    is_down = len(unready) == len(instances)
    severity: Severity = "critical" if is_down else "warning"

    def unready_since(instance: InstanceInfo) -> int:
        track = snapshot.history.get((instance.node, instance.name))
        return (track.unready_since if track is not None else None) or snapshot.now

    def is_starting_normally(instance: InstanceInfo) -> bool:
        is_rolling_out = role.update is not None and not role.update.paused  # it has a timeout of its own
        in_time = is_rolling_out or snapshot.now - unready_since(instance) < START_GRACE_MS
        return in_time and instance.state != "failing" and not instance.restarts

    late = [instance for instance in unready if is_down or not is_starting_normally(instance)]
    if late:
        ready = sum(instance.state == "ready" for instance in instances)
        yield snapshot.problem(
            Kind.NOT_READY,
            severity,
            f"{ready} of {len(instances) + unplaced} instances of {daemon} ready{_first_error(late)}",
            role=name,
            subject=daemon,
            instances=late,
            since=min(map(unready_since, late)),
            remedy="Check what the instances are waiting for, and their output.",
            command=_explain_command(snapshot, name),
        )


def _unplaceable(
    snapshot: HealthSnapshot, name: str, role: RoleInfo, instances: Mapping[tuple[str, str], Sequence[InstanceInfo]]
) -> Iterator[Problem]:
    """Yield a problem for each daemon, but only one for those whose volumes are lost with the same node."""
    groups = defaultdict[object, list[str]](list)
    for daemon in sorted(filter(role.unplaced.get, role.unplaced)):
        wait = role.volume_waits.get(daemon)
        if wait is not None and wait.cause == "node_dead":
            groups[wait.cause, wait.node].append(daemon)
        else:
            groups[daemon].append(daemon)
    for daemons in groups.values():
        first = daemons[0]
        waits = [role.volume_waits[daemon] for daemon in daemons if daemon in role.volume_waits]
        count = role.unplaced[first]
        message = f"{count} instance{'s' * (count != 1)} of {first} cannot be placed"
        if waits and waits[0].cause == "unpinned" and waits[0].node is not None:
            message = f"{first} is waiting"  # a node is chosen for its new volume, so nothing is wrong with placement
        if len(daemons) > 1:
            message = f"{', '.join(daemons)} cannot be placed: their volumes are on {waits[0].node}, which is dead"
        elif role.unplaced_reasons.get(first):
            message += f": {role.unplaced_reasons[first]}"
        may_serve = any(instance.is_up or instance.state == "unknown" for instance in instances[name, first])
        severity: Severity = "warning" if may_serve else "critical"
        remedy, command = _volume_remedy(snapshot, waits) if waits else _placement_remedy(snapshot, name)
        yield snapshot.problem(
            Kind.UNPLACEABLE, severity, message, role=name, subject=first, remedy=remedy, command=command
        )


def _placement_remedy(snapshot: HealthSnapshot, role: str) -> tuple[str, Sequence[str]]:
    volume_nodes = set(snapshot.roles[role].volumes.values())
    unmanaged = [host for host, node in snapshot.nodes.items() if host in volume_nodes and node.state == "unmanaged"]
    if unmanaged:
        return f"On {name_nodes(unmanaged)}, run `systemctl start verwalter`.", ("manor", "doctor")
    remedy = "Add or activate a node, or relax the daemon's `placement` or `resources`."
    if is_compose_project(snapshot.scheduled, role):
        remedy = "Add or activate a node, or relax the service's `deploy.placement` or `deploy.resources`."
        if snapshot.scheduled.partial_state_of(role).update is not None:
            remedy += " With `order: stop-first`, an update needs no room for an extra instance."
    return remedy, _explain_command(snapshot, role)


def _volume_remedy(snapshot: HealthSnapshot, waits: Sequence[VolumeWait]) -> tuple[str, Sequence[str]]:
    first = waits[0]
    sentences = [VOLUME_REMEDIES[first.cause].format(node=first.node)]
    command: Sequence[str] = ("manor", "volumes")
    if first.cause == "node_dead" and has_startable_data(snapshot.scheduled, first.node or ""):
        sentences.append(f"If it has booted but stays cut off, use `manor node start-services {first.node}`.")
    if first.cause in ("node_dead", "gone"):
        lost = _lost_volumes(snapshot, first)
        live = find_live_nodes(snapshot.nodes)
        unprotected = {volume: pin for volume, pin in lost.items() if not protection_of(pin, live).can_restore}
        if len(unprotected) < len(lost):
            sentences.append("If the data is gone for good, restore a backup.")
            command = ("manor", "backup", "restore", first.volume.partition("/")[0], "--lost")
        sentences += _describe_missing_backups(unprotected)
    for wait in waits:
        if wait.stale and wait.cause != "locked":
            promote = f"manor volumes promote {wait.volume} {wait.stale[0]}"
            sentences.append(f"The copy on {wait.stale[0]} may be stale; `{promote}` uses it all the same.")
    return " ".join(dict.fromkeys(sentences)), command


def _lost_volumes(snapshot: HealthSnapshot, wait: VolumeWait) -> dict[str, VolumePin]:
    """Return the awaited volume by name, and the sandbox's others that are only on the same dead node."""
    prefix = wait.volume.partition("/")[0] + "/"
    lost = {}
    for key, pin in sorted(snapshot.scheduled.pins.items()):
        is_on_dead_node = wait.cause == "node_dead" and pin.host == wait.node and not pin.is_movable
        if key == wait.volume or (key.startswith(prefix) and is_on_dead_node):
            lost[key.removeprefix(prefix)] = pin
    return lost


def _describe_missing_backups(pins: Mapping[str, VolumePin]) -> Iterator[str]:
    for volume, pin in pins.items():
        if pin.saved is not None:
            yield f"`{volume}` was saved to {pin.saved.place}; see `manor volumes load --help`."
    if missing := [f"`{volume}`" for volume, pin in pins.items() if pin.saved is None]:
        yield f"No backup of {', '.join(missing)} is known."


def _first_error(instances: Sequence[InstanceInfo]) -> str:
    return next((f": {instance.error}" for instance in instances if instance.error), "")


def _rolled_back(snapshot: HealthSnapshot, name: str, role: RoleInfo) -> Iterator[Problem]:
    """Yield a problem for an automatic rollback, until a later update succeeds. A manual one is no problem."""
    update = role.update
    under_way = update.to if update is not None and update.phase is Phase.REVERTING else None
    if update is not None and update.phase is not Phase.REVERTING and update.rollback is True:
        under_way = update.from_
    version = next(iter(role.versions), "")  # the best guess without the scheduler's state
    state = snapshot.scheduled.partial_state_of(name)
    failed_at = {failed: failure.ts for failed, failure in state.failed.items()}
    if updated_at := state.version_ts:
        if role.verdict is not None and state.watch is not None and state.watch.returned_ts == updated_at:
            updated_at = role.verdict.since  # the latest update was the rollback itself
        times = ((failed_at.get(failed, 0), failed) for failed in role.failed_versions)
        version = max([(updated_at, ""), *times])[1]
    version = under_way or version
    failure = role.failed_versions.get(version)
    is_dismissed = _is_dismissed(snapshot, name, failed_at.get(version))
    if failure is not None and not failure.manual and not is_dismissed:
        remedy = "Find the cause in its output, then deploy a fixed release, or the running one again."
        command = logs_command(snapshot, name)
        if failure.shared:
            remedy = "Look for a cause that both releases share. Once that is fixed, deploy it again."
        if failure.dead_nodes:
            remedy = f"Deploy it again once {name_nodes(failure.dead_nodes, 'is', 'are')} back."
            command = ("manor", "node", "list")
        yield snapshot.problem(
            Kind.UPDATE_ROLLED_BACK,
            "warning",
            f"{version} {'is being' if under_way else 'was'} rolled back: {failure.reason}",
            role=name,
            subject=version,
            since=failed_at.get(version),
            remedy=remedy,
            command=command,
        )


def _is_dismissed(snapshot: HealthSnapshot, name: str, failed_at: int | None) -> bool:
    return failed_at is not None and failed_at <= snapshot.scheduled.partial_state_of(name).dismissed_ts


def _stuck(snapshot: HealthSnapshot, name: str, role: RoleInfo) -> Iterator[Problem]:
    update = role.update
    state = snapshot.scheduled.partial_state_of(name)
    stored = state.update
    remedy = f"Remove the obstacle and let the update continue{', or roll back' if can_roll_back(role) else ''}."
    if update is None:
        # Without instances, a first version waits for its migration or for another role.
        since = state.version_ts or None
        if not role.waits_for or role.wanted or since is None or snapshot.now - since < STUCK_AFTER_MS:
            return
        message = f"{role.version} has not started: it waits for {role.waits_for}"
    elif looping := find_failed_return(role, (one for one in snapshot.instances if one.role == name)):
        since = None if stored is None else stored.goal_ts
        daemons = ", ".join(sorted({*looping.values()}))
        message = f"the rollback to {update.from_} does not end: {daemons} keeps crashing"
        remedy = describe_ways_out(name, role)
    elif update.is_paused_by_failure:
        since = None if stored is None else stored.paused_ts
        message = f"the update to {update.to} was paused: {update.reason}"
    else:
        steps = () if stored is None else (stored.started_ts, stored.step_ts, stored.goal_ts)
        since = max(filter(None, steps), default=snapshot.now)
        is_intended = update.paused or update.phase in (Phase.HOLDING, Phase.SWITCHED)
        if is_intended or snapshot.now - since < STUCK_AFTER_MS:
            return
        operation = f"rollback to {update.from_}" if update.phase is Phase.REVERTING else f"update to {update.to}"
        message = f"the {operation} makes no progress{f': it waits for {update.waits_for}' if update.waits_for else ''}"
    yield snapshot.problem(
        Kind.UPDATE_STUCK,
        "warning",
        message,
        role=name,
        since=since,
        remedy=remedy,
        command=_explain_command(snapshot, name),
    )


def _overdue(snapshot: HealthSnapshot, name: str, role: RoleInfo) -> Iterator[Problem]:
    update = role.update
    if update is None or not isinstance(daemon := update.overdue, str):
        return
    instances = [instance for instance in snapshot.instances if (instance.role, instance.daemon) == (name, daemon)]
    unready = [instance for instance in instances if instance.state != "ready"]
    reason = f", because {update.kept_because}" if update.kept_because else ""
    fault = role.given_up.get(daemon) if update.awaits_fix else None
    if fault is None:
        message = f"{daemon} is still not ready, and {update.to} will not roll back by itself{reason}"
        message += _first_error(unready)
        way_out = f"{'deploy a fix, or ' if update.awaits_fix else ''}run `manor rollback -p {name}`"
        remedy = f"If its output shows an import or a data upgrade, wait. If not, {way_out}."
    else:
        message = f"{daemon} {fault}; {update.to} is not rolled back{reason}"
        remedy = describe_ways_out(name, role)
    # No request fails while old instances serve beside a migration.
    is_harmless = bool(update.kept_because) and not update.awaits_fix and len(unready) < len(instances)
    yield snapshot.problem(
        Kind.UPDATE_STUCK,
        "warning" if is_harmless else "critical",
        message,
        role=name,
        subject=daemon,
        instances=unready,
        remedy=remedy,
        command=logs_command(snapshot, name, daemon),
    )


def _jobs(snapshot: HealthSnapshot, name: str, role: RoleInfo) -> Iterator[Problem]:
    for command, job in role.jobs.items():
        if isinstance(job.waits_for_node, str):
            yield _waiting_job(snapshot, name, command, job.waits_for_node)
            continue
        if isinstance(job.unplaced_reason, str):
            yield _unplaced_job(snapshot, name, command, job.unplaced_reason)
            continue
        runs = snapshot.scheduled.partial_state_of(name).runs.values()
        unlimited = (run for run in runs if run.command == command and run.is_unlimited and not run.abandoned)
        if slow := next((run for run in unlimited if snapshot.now - run.started_ts > LONG_RUN_MS), None):
            yield _slow_job(snapshot, name, slow)
            continue
        run = job.last
        if run is None or run.status == "done":
            continue
        if job.next_at is None and snapshot.now - (run.ended or run.started) > ONE_OFF_JOB_MS:
            continue
        if _is_removed(snapshot, name, command) or (job.next_at is None and _is_dismissed(snapshot, name, run.ended)):
            continue
        cleared_by = "its next successful run" if job.schedule else "a deployment in which it succeeds"
        outcome = "was interrupted" if run.exit is None else f"failed with exit status {run.exit}"
        yield snapshot.problem(
            Kind.JOB_FAILED,
            "warning",
            f"job {command} {outcome} on {run.node}{f': {run.last_line}' if run.last_line else ''}",
            role=name,
            subject=command,
            nodes=[run.node],
            since=run.ended,
            remedy=f"Find the cause in its output; {cleared_by} clears this.",
            command=logs_command(snapshot, name),
        )


def _slow_job(snapshot: HealthSnapshot, name: str, run: Run) -> Problem:
    return snapshot.problem(
        Kind.JOB_FAILED,
        "warning",
        f"job {run.command} has been running on {run.host} for over an hour",
        role=name,
        subject=run.command,
        nodes=[run.host],
        since=run.started_ts + LONG_RUN_MS,
        remedy=f"Its next run waits for it. If it hangs, end it with `manor stop {name}/{run.command}`.",
        command=logs_command(snapshot, name),
    )


def _unplaced_job(snapshot: HealthSnapshot, name: str, command: str, reason: str) -> Problem:
    return snapshot.problem(
        Kind.JOB_FAILED,
        "warning",
        f"job {command} cannot run: {reason}",
        role=name,
        subject=command,
        remedy="Remove the cause. A run that is too late by then is skipped.",
        command=("manor", "ps", "-p", name),
    )


def _waiting_job(snapshot: HealthSnapshot, name: str, command: str, node: str) -> Problem:
    return snapshot.problem(
        Kind.JOB_FAILED,
        "warning",
        f"job {command} skips its runs: {node} went down during the last one, which may not have ended",
        role=name,
        subject=command,
        nodes=[node],
        remedy=f"It resumes when {node} confirms the end, or the run times out. If {node} is gone for good, forget it.",
        command=("manor", "node", "forget", node),
    )


def _is_removed(snapshot: HealthSnapshot, name: str, command: str) -> bool:
    """Return whether the built-in scheduler no longer has the job or its role. Nodes go on reporting the last run."""
    is_built_in = bool(snapshot.scheduled.partial_state_of(name).version)
    return is_built_in and command not in snapshot.scheduled.role(name).jobs
