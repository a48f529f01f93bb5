"""Queries about the instances that a role is starting."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from manor.model.release import ServiceRecord
from manor.model.reports import Instance
from manor.model.role_state import Slot, Update
from manor.model.rules.role import RoleRound
from manor.model.rules.shipped_volumes import binding_volumes
from manor.model.rules.waits import Wait, WaitKind

# An instance may have started before its database. More restarts than this are a crash loop.
RESTARTS_MAX: Final = 2

# How long a dependency that only has to be started may take to become ready.
STARTED_AFTER_MS: Final = 60_000


def any_cannot_start(role: RoleRound, slot: str) -> bool:
    """Return whether a node cannot run the program of one of a slot's new instances."""
    daemons = role.changed_daemons(slot)
    return any(instance.cannot_start for name in daemons for _, instance in instance_reports(role, name, slot))


def find_stabilization(role: RoleRound) -> Wait | None:
    """Return what the role waits for if a new instance runs again after a crash."""
    slot = role.candidate_slot
    if slot is None:
        return None
    for daemon in role.changed_daemons(slot):
        if any(role.is_stabilizing(daemon, slot, instance) for _, instance in instance_reports(role, daemon, slot)):
            return Wait(WaitKind.STABILITY_AFTER_CRASH, daemon)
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

    An earlier release may have had the same entry names. A daemon that the slot lacks, as after a rename, has none.
    """
    setup = role.state.slots[slot].daemons.get(daemon)
    if setup is None:
        return
    for host, count in role.placed(daemon, slot).items():
        node = role.nodes.get(host)
        if node is None or node.state == "dead" or not node.instances:
            continue
        for name in role.instance_names(daemon, slot, host, count):
            instance = node.instances.get(f"{role.sandbox}/{name}")
            if instance is not None and instance.image in ("", setup.image):
                yield host, instance
