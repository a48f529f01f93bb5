"""What the first moments of an update's new instances mean for it: a failure that is final, or work to be awaited."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from manor.model.release import ServiceRecord
from manor.model.reports import Instance
from manor.model.responses import Phase
from manor.model.role_state import Slot, Update
from manor.model.rules.role import RoleRound
from manor.model.rules.shipped_volumes import binding_volumes

# An instance may have started before its database. More restarts than this are a crash loop.
RESTARTS_MAX: Final = 2

# How long a dependency that only has to be started may take to become ready.
STARTED_AFTER_MS: Final = 60_000
_START_MARGIN_MS: Final = 5_000


def slowest_start_ms(predecessor_ms: int, *, has_volume: bool) -> int:
    """Return how long a healthy successor may need to start, given how long its predecessor took.

    One without a volume gets more time, because it usually shares the CPU with its predecessor, and no request waits.
    """
    return int(predecessor_ms * (1.5 if has_volume else 2)) + _START_MARGIN_MS


def final_failure(role: RoleRound, slot: str) -> str | None:
    """Describe a new instance that has failed for good, or can never become ready, so that waiting is of no use."""
    for daemon in role.changed_daemons(slot):
        if fault := role.failed_daemons.get(daemon) or role.wrong_ports.get(daemon):
            return f"{daemon} {fault}"
        for host, instance in instance_reports(role, daemon, slot):
            error = instance.error
            if instance.cannot_start:
                return f"{daemon} cannot start on {host}: {error}"
            if instance.state == "failed":
                return f"{daemon} on {host} {error or 'has failed'}"
            if instance.hook_failed:
                return f"{daemon} on {host}: {error}"
            if instance.check_cannot_run:
                return f"the health check of {daemon} cannot be executed on {host}: {error}"
    return None


def any_cannot_start(role: RoleRound, slot: str) -> bool:
    """Return whether a node cannot run the program of one of a slot's new instances."""
    daemons = role.changed_daemons(slot)
    return any(instance.cannot_start for name in daemons for _, instance in instance_reports(role, name, slot))


def initializing_daemon(role: RoleRound) -> str | None:
    """Return a daemon that is starting on a volume for the first time or with a new image, or is restarting.

    Only a rollback that is known to be safe may stop it: half an import looks complete, and half an upgrade suits
    neither version.
    Undoing a restart would only begin the same start again.
    """
    return next((daemon for daemon, _ in _initializing(role)), None)


def is_database_initializing(role: RoleRound, *, besides: str) -> bool:
    """Return whether one of those daemons is another database. The rest may only be waiting for `besides`."""
    return any(daemon != besides and daemon in role.state.databases for daemon, _ in _initializing(role))


def describe_initialization(role: RoleRound, daemon: str) -> str:
    """Return what an update waits for while `daemon` is initializing."""
    update = role.state.update
    assert update is not None
    if update.rollback:
        return f"{daemon} of {role.incoming_version} to become ready"
    if _is_restarting(role, update, daemon):
        return f"{daemon} to become ready after its restart"
    if update.kept_because is not None and daemon not in role.state.databases:
        reason = update.kept_because
    elif daemon in role.state.databases:
        reason = "it may be importing or upgrading its data"
    elif role.state.version in role.state.left_data and not role.state.left_data[role.state.version].doubt:
        return f"{daemon} of {role.incoming_version} to become ready"
    else:
        reason = "it may be setting up or migrating the files in its volume"
    return f"{daemon} to become ready; no automatic rollback, because {reason}; `manor rollback -p {role.name}` aborts"


def describe_stabilization(role: RoleRound) -> str | None:
    """Return what the role waits for if a new instance runs again after a crash."""
    slot = role.candidate_slot
    if slot is None:
        return None
    for daemon in role.changed_daemons(slot):
        if any(role.is_stabilizing(daemon, slot, instance) for _, instance in instance_reports(role, daemon, slot)):
            return f"{daemon} to stay up after a crash"
    return None


def overdue_daemon(role: RoleRound) -> str | None:
    """Return an initializing daemon once it has taken longer than any other may, or listens on the wrong port."""
    update = role.state.update
    if update is None or (update.awaits_data and update.kept_because is None):
        return None
    for daemon, since in _initializing(role):
        due_at = since + int(role.declaration.update.up_timeout * 1000)
        if role.now >= due_at or (daemon in role.wrong_ports and not update.awaits_data):
            return daemon
        role.wake(due_at)
    return None


def has_waited_for_start(role: RoleRound, daemon: str, dependency: str) -> bool:
    """Return whether a daemon may start before its dependency is ready, like the proxy in front of a setup page."""
    update = role.state.update
    slot = role.state.slot if update is None else update.growing
    process = role.daemon_record(daemon, slot)
    if process is None or dependency not in process.after_started or dependency not in role.state.slots[slot].daemons:
        return False
    for _, instance in instance_reports(role, dependency, slot):
        if instance.state == "starting":
            due_at = instance.since + STARTED_AFTER_MS
            if role.now >= due_at:
                return True
            role.wake(due_at)
    return False


def _initializing(role: RoleRound) -> Iterator[tuple[str, int]]:
    """Yield the daemon and the start time of each instance that is awaited without a time limit."""
    update = role.state.update
    if update is None or update.phase is Phase.REVERTING:
        return
    for daemon in role.changed_daemons(update.target):
        if daemon in role.failed_daemons:
            continue
        if not may_convert_data(role, update, daemon) and not _is_restarting(role, update, daemon):
            continue
        restarts_max = RESTARTS_MAX + update.excused_starts.get(daemon, 0)
        for _, instance in instance_reports(role, daemon, update.target):
            is_hopeless = instance.check_cannot_run or instance.restarts > restarts_max
            if instance.state == "starting" and not is_hopeless and not instance.cannot_start:
                yield daemon, instance.since


def _is_restarting(role: RoleRound, update: Update, daemon: str) -> bool:
    """Return whether old instances have stopped for new ones with the same settings."""
    source = role.state.slots[update.source]
    target = role.state.slots[update.target]
    if source.version != target.version or source.daemons.get(daemon) != target.daemons[daemon]:
        return False
    return sum(role.placed(daemon, update.source).values()) < role.wanted.get(daemon, 1)


def may_convert_data(role: RoleRound, update: Update, daemon: str) -> bool:
    """Return whether the daemon can write to a volume on which its image has not run before."""
    source, target = role.state.slots[update.source], role.state.slots[update.target]
    process = _released(role, target, daemon)
    if process is None or not process.patient:
        return False
    volumes = binding_volumes(role, target.daemons[daemon])
    if not volumes:
        return False
    before = source.daemons.get(daemon)
    if before is None or not set(volumes) <= {*before.volumes, *before.shipped_volumes}:
        return True
    previous = _released(role, source, daemon)
    if previous is not None and previous.base_image and process.base_image:
        return previous.base_image != process.base_image
    return before.image != process.image


def _released(role: RoleRound, slot: Slot, daemon: str) -> ServiceRecord | None:
    release = role.releases.usable.get(slot.version)
    return None if release is None else release.daemons.get(daemon)


def instance_reports(role: RoleRound, daemon: str, slot: str) -> Iterator[tuple[str, Instance]]:
    """Yield the reported instances of a daemon, with their nodes.

    An earlier release may have had the same entry names.
    """
    image = role.state.slots[slot].daemons[daemon].image
    for host, count in role.placed(daemon, slot).items():
        node = role.nodes.get(host)
        if node is None or node.state == "dead" or not node.instances:
            continue
        for name in role.instance_names(daemon, slot, host, count):
            instance = node.instances.get(f"{role.sandbox}/{name}")
            if instance is not None and instance.image in ("", image):
                yield host, instance
