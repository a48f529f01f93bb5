"""Start a role's update, rollback or restart."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import msgspec

from manor.deploy.client import changes
from manor.deploy.client.conditions.services import restarted
from manor.deploy.client.conditions.updates import empty_starts_allowed, other_update_over, release_listed
from manor.deploy.client.connection import Connection
from manor.deploy.client.snapshot import ClusterSnapshot
from manor.deploy.client.timeouts import FAST_POLL_S, ROLLED_BACK_WITHIN_S, SETTLES_WITHIN_S, SLOW_POLL_S
from manor.deploy.client.wait import DeadlineExceeded, Done, Failed, Outcome, WaitFailed, Waiting, to_stderr
from manor.deploy.deployment.release import BuiltRelease, DeployFailed, Overtaken
from manor.http.client import Client, Refused
from manor.image_delivery.progress import Display
from manor.model.actions import Action, ActionResult, AllowEmpty, Restart, Revert, StartUpdate, VersionChange
from manor.model.overtaking import Checked
from manor.model.responses import Phase, RoleInfo, Update


def begin(connection: Connection, release: BuiltRelease, display: Display, allow_empty: Sequence[str] = ()) -> None:
    """Start the update, unless it starts by itself. An update or rollback that is still running is waited for."""
    connection = connection.reporting_to(display.say)
    role = _wait_until_listed(connection, release)
    start = _UpdateStart(connection, release, display, role.version, allow_empty)
    if not isinstance(start.attempt(role), Done):
        connection.wait(start, within_s=ROLLED_BACK_WITHIN_S, every_s=SLOW_POLL_S, error=DeployFailed)


class _UpdateStart(msgspec.Struct):
    """Requests an update until the leader accepts it. It may do so during a rollback that serves nothing."""

    connection: Connection
    release: BuiltRelease
    display: Display
    source: str | None  # the version that ran at first
    allow_empty: Sequence[str] = ()
    _idle_refusal: str | None = None  # the last one, unless an update explains it

    def __call__(self, snapshot: ClusterSnapshot) -> Outcome[None]:
        turn = other_update_over(self.release.name, self.release.version, self.source, snapshot)
        if not isinstance(turn, Done):
            self._idle_refusal = None
            return turn
        return self.attempt(turn.value)

    def attempt(self, role: RoleInfo) -> Outcome[None]:
        name = self.release.name
        version = self.release.version
        change = describe_continuing(name, version)
        if version in (role.update_target, role.version) or role.version is None:
            changes.made(name, change)
            permit_empty(self.connection, name, version, self.allow_empty)
            return Done(None)
        if self._idle_refusal is not None and role.update is None:
            return Failed(self._idle_refusal)
        self._idle_refusal = None
        try:
            with changes.attempt(name, change):
                start_update(self.connection, name, version, self.display, self.allow_empty, self.release.replaces)
        except DeployFailed as refusal:
            self._idle_refusal = str(refusal) if role.update is None else None
            return Waiting("the running rollback to finish", remedy=str(refusal))
        except Refused as error:
            if error.status != 504:
                raise
            return Waiting("the update to start", remedy=str(error))  # it may have done so nonetheless
        return Done(None)


def seen_release(agent: Client, release: BuiltRelease) -> Mapping[str, Any]:
    """Wait until the scheduler lists the release, and return the role."""
    role: dict[str, Any] = msgspec.to_builtins(_wait_until_listed(Connection(agent), release))
    return role


def _wait_until_listed(connection: Connection, release: BuiltRelease) -> RoleInfo:
    listed = partial(release_listed, release.name, release.version)
    return connection.wait(listed, within_s=math.inf, every_s=FAST_POLL_S, needs_leader=False, wake_on_schedule=True)


def start_update(
    connection: Connection,
    role: str,
    version: str,
    display: Display,
    allow_empty: Sequence[str] = (),
    replaces: Checked | None = None,
) -> None:
    apply_action(connection, update_action(role, version, allow_empty, replaces))
    announce_update(role, version, display)


def announce_update(role: str, version: str, display: Display) -> None:
    display.node(role, f"starting the update to {version}")


def update_action(role: str, version: str, allow_empty: Sequence[str], replaces: Checked | None) -> StartUpdate:
    versions, last_unchanged = replaces or Checked()
    return StartUpdate(
        role=role,
        version=version,
        allow_empty=list(allow_empty),
        replaces=msgspec.UNSET if versions is None else list(versions),
        last_unchanged=last_unchanged,
    )


def permit_empty(connection: Connection, role: str, version: str, services: Sequence[str]) -> None:
    """Send `--allow-empty` for a version that has started already, and wait until no node refuses those services."""
    if services:
        apply_action(connection, AllowEmpty(role=role, version=version, allow_empty=list(services)))
        lifted = partial(empty_starts_allowed, role, services)
        connection.reporting_to(to_stderr).wait(lifted, within_s=SETTLES_WITHIN_S, error=DeployFailed)


def roll_back(connection: Connection, role: str, version: str, update: Update | None, display: Display) -> None:
    """Roll back with a custom scheduler, which has no `rollback` action."""
    if update is None:
        start_update(connection, role, version, display)
    elif update.phase is not Phase.REVERTING:
        apply_action(connection, Revert(role=role))


def restart_service(connection: Connection, project: str, service: str, say: Callable[[str], None]) -> None:
    """Replace a service's instances, and wait for the end: a role has one update at a time. Raises DeployFailed."""
    name = f"{project}/{service}"
    with changes.attempt(name, f"the restart of {name} continues"):
        apply_action(connection, Restart(role=project, daemon=service))
    try:
        connection.reporting_to(say).wait(partial(restarted, project, service), within_s=SETTLES_WITHIN_S)
    except WaitFailed as error:
        if not isinstance(error, DeadlineExceeded):
            changes.pending(name, f"{name} was not restarted")
        raise DeployFailed(str(error)) from error
    changes.made(name, f"{name} is restarted")


def apply_action(connection: Connection, action: Action) -> None:
    """Send an action. Raises DeployFailed if the scheduler refuses it."""
    _require_ok(action.role, connection.reporting_to(to_stderr).submit(action))


def change_version(connection: Connection, action: VersionChange, accepted: Sequence[str], change: str) -> list[str]:
    """Send a change of version. If the leader refuses it for hazards beyond `accepted`, return those."""
    action = msgspec.structs.replace(action, accepted_hazards=list(accepted))
    try:
        with changes.attempt(action.role, change):
            result = connection.reporting_to(to_stderr).submit(action)
            _require_ok(action.role, result)
    except DeployFailed:
        unseen = [hazard for hazard in (result and result.hazards) or () if hazard not in accepted]
        if not unseen:
            raise
        return unseen
    return []


def _require_ok(role: str, result: ActionResult | None) -> None:
    if result is not None and result.overtaken_by:
        raise Overtaken(role, result.overtaken_by)
    if result is not None and not result.ok:
        raise DeployFailed(f"{role}: {result.error or 'refused'}")


def describe_continuing(project: str, version: str) -> str:
    return f"the rollout of {project} {version} continues; run the same command to follow it"
