"""The start and end of an update, and one that runs only migrations. A project has one update at a time."""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import Final

import msgspec

from manor.deploy.client.snapshot import ClusterSnapshot
from manor.deploy.client.timeouts import SCHEDULED_WITHIN_S, SEEN_WITHIN_S
from manor.deploy.client.wait import Done, Failed, Outcome, Unknown, Waiting
from manor.model.responses import RoleInfo
from manor.model.role_state import Slot
from manor.model.versions import version_key
from manor.model.views.migrations import pending_jobs

# How long to wait for the update of another deployment.
UPDATE_WITHIN_S: Final = 1800.0


def release_listed(project: str, version: str, snapshot: ClusterSnapshot) -> Outcome[RoleInfo]:
    """The scheduler has seen a release that was just published.

    A schedule lists only the newest versions, so the wait also ends without that, and the scheduler decides.
    """
    role = snapshot.roles.get(project) or RoleInfo()
    listed = [*role.versions, *role.bad_versions]
    if listed and version not in listed and snapshot.waited_s < SEEN_WITHIN_S:
        return Waiting(f"{version} to be registered")
    return Done(role)


def other_update_over(project: str, version: str, source: str | None, snapshot: ClusterSnapshot) -> Outcome[RoleInfo]:
    """No update to another version than this goes forward. `source` ran when the wait began."""
    role = snapshot.roles.get(project)
    snapshot.require_leader()
    if role is None:  # a leader that has just restarted lists none
        raise Unknown(f"the cluster to list {project}")
    target = role.destination
    failure = f"{project}: {version} was not started"
    if target is None:
        return Failed(f"{failure}, because the project was removed meanwhile")
    if target != source and version_key(target) > version_key(version):
        return Failed(f"{failure}, because it would replace the newer {target}; deploy again if it should")
    if role.update is None or role.update_target in (None, version) or role.update.awaits_fix:
        return Done(role)
    remedy = f"see `manor status`, or revert it with `manor rollback -p {project}`"
    if role.update.needs_operator:
        state = "is paused" if role.update.paused else "does not finish"
        return Failed(f"{failure}, because the update to {target} {state}; {remedy}")
    return Waiting(f"the update to {target} to finish", remedy=remedy, within_s=UPDATE_WITHIN_S, progress=target)


def empty_starts_allowed(project: str, services: Collection[str], snapshot: ClusterSnapshot) -> Outcome[None]:
    """No node still refuses to start one of these services for lack of its data."""
    view = snapshot.view
    for service in services:
        for host, names in view.reported_instances(project, service).items():
            report = view.nodes[host].report
            instances = (report.instances if report is not None else None) or {}
            if any(instances[name].starts_empty is True for name in names if name in instances):
                return Waiting(f"{service} to start empty", [host])
    return Done(None)


def slot_in_force(project: str, version: str, snapshot: ClusterSnapshot) -> Outcome[Slot | None]:
    """The queried node's schedule has caught up with an update that the leader has finished. Done with its slot."""
    state = snapshot.schedule.state_of(project)
    if state is None:
        return Done(None)
    if (state.version != version or state.update is not None) and snapshot.waited_s < SCHEDULED_WITHIN_S:
        return Waiting(f"the schedule with {version}")
    return Done(state.slots.get(state.slot))


class MigrationsOver(msgspec.Struct):
    """The migrations that were requested have ended. Done with the project, and whether they are still pending.

    Done with None for a first version, whose rollout includes them.
    """

    project: str
    jobs: Collection[str]
    _has_begun: bool = False

    def __call__(self, snapshot: ClusterSnapshot) -> Outcome[tuple[RoleInfo, bool] | None]:
        view = snapshot.view
        snapshot.require_leader()
        role = view.projects.get(self.project)
        if role is None:
            raise Unknown(f"the cluster to list {self.project}")
        if role.update is not None:
            self._has_begun = True
            is_running = any(role.jobs[job].running for job in self.jobs if job in role.jobs)
            what = role.update.waits_for or ", ".join(self.jobs)
            remedy = "see `manor status`, and deploy again"
            return Waiting(what, remedy=remedy, within_s=math.inf if is_running else UPDATE_WITHIN_S)
        state = view.schedule.state_of(self.project)
        is_lagging = state is not None and bool(state.preparing_errors) and snapshot.waited_s < SEEN_WITHIN_S
        if state is not None and state.preparing_ts is not None and not is_lagging:
            return Done(None)
        is_pending = bool(pending_jobs(view.schedule, self.project))
        if is_pending and not self._has_begun and snapshot.waited_s < SEEN_WITHIN_S:  # the node may lag behind
            return Waiting(f"{', '.join(self.jobs)} to start")
        return Done((role, is_pending))
