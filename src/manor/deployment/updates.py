"""Start a role's update, rollback or restart."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final
from urllib.parse import urlencode

from manor.client import changes
from manor.client.conditions.services import SETTLES_WITHIN_S, restarted
from manor.client.connection import Connection, act
from manor.client.wait import DeadlineExceeded, WaitFailed
from manor.delivery.progress import Display, show_row
from manor.delivery.retry import retrying
from manor.deployment.release import BuiltRelease, DeployFailed
from manor.http.client import Client, ClientError, NoAnswer
from manor.model.responses import CurrentSchedule
from manor.model.versions import version_key
from manor.provision.clusters import QUICK_S

POLL_S: Final = 0.25
SEEN_WITHIN_S: Final = 10.0  # a schedule lists only the newest versions: then the scheduler itself has the last word
SEEN_POLL_S: Final = 0.1
ROLLBACK_WITHIN_S: Final = 180.0
UPDATE_WITHIN_S: Final = 1800.0  # of another deployment
UPDATE_POLL_S: Final = 1.0


class ScheduleWatch:
    """A sleep between two polls of the cluster, which a new schedule cuts short. The first returns at once."""

    def __init__(self) -> None:
        self._hash = ""

    def wait(self, agent: Client, at_most_s: float) -> bool:
        """Wait for the next schedule.

        Return False if the node hangs or is off, so that the caller need not wait for it again.
        """
        query = urlencode({"hash": self._hash, "timeout": round(at_most_s * 1000)})
        try:
            briefly = replace(agent, answer_within_s=at_most_s + QUICK_S)
            self._hash = briefly.get(f"/v1/next-schedule?{query}", CurrentSchedule).hash
        except NoAnswer:
            return False
        except ClientError:  # an older node, or a failure that the next look will find
            time.sleep(at_most_s)
        return True


def begin(agent: Client, release: BuiltRelease, display: Display) -> None:
    """Start the update, unless it starts by itself. An update or rollback that is still running is waited for."""
    deadline = time.monotonic() + ROLLBACK_WITHIN_S
    refusal = None
    was_busy = False
    while True:
        role = seen_release(agent, release)
        if refusal is not None and update_target(role) not in (None, release.version):
            role = _wait_for_update(agent, release, role, display)
            deadline = time.monotonic() + ROLLBACK_WITHIN_S
            was_busy = True
        if update_target(role) == release.version or role.get("version") in (None, release.version):
            return
        is_busy = bool(role.get("update"))
        if refusal is not None and (not (was_busy or is_busy) or time.monotonic() > deadline):
            raise refusal
        was_busy = is_busy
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
        if is_busy and update_target(role) is None:
            show_row(display, release.name, "waiting for the rollback to finish")
            time.sleep(POLL_S)


def _wait_for_update(
    agent: Client, release: BuiltRelease, role: Mapping[str, Any], display: Display
) -> Mapping[str, Any]:
    """Return the role once no other update goes forward. Raises DeployFailed if waiting would not help."""
    deadline = time.monotonic() + UPDATE_WITHIN_S
    source = role.get("version")
    watch = ScheduleWatch()
    shown = None
    failure = f"{release.name}: {release.version} was not started"
    while True:
        target = destination(role)
        if target is None:
            raise DeployFailed(f"{failure}, because the project was removed meanwhile")
        if target != source and version_key(target) > version_key(release.version):
            raise DeployFailed(f"{failure}, because it would replace the newer {target}; deploy again if it should")
        if update_target(role) in (None, release.version):
            return role
        update = role["update"]
        if update.get("paused") or update.get("overdue") or time.monotonic() > deadline:
            state = "is paused" if update.get("paused") else "does not finish"
            remedy = f"see `manor status`, or revert it with `manor rollback -p {release.name}`"
            raise DeployFailed(f"{failure}, because the update to {target} {state}; {remedy}")
        if target != shown:
            show_row(display, release.name, f"waiting for the update to {target} to finish")
            shown = target
        watch.wait(agent, UPDATE_POLL_S)
        role = retrying(lambda: agent.get("/v1/roles")).get(release.name) or role  # a restarted node lists none


def seen_release(agent: Client, release: BuiltRelease) -> Mapping[str, Any]:
    """Wait until the scheduler lists the release, and return the role."""
    deadline = time.monotonic() + SEEN_WITHIN_S
    watch = ScheduleWatch()
    while True:
        role: dict[str, Any] = retrying(lambda: agent.get("/v1/roles")).get(release.name) or {}
        listed = [*(role.get("versions") or ()), *(role.get("bad_versions") or ())]
        if not listed or release.version in listed or time.monotonic() > deadline:
            return role
        watch.wait(agent, SEEN_POLL_S)


def start_update(agent: Client, role: str, version: str, display: Display) -> None:
    send_action(agent, role, action="start_update", version=version)
    display.node(role, f"starting the update to {version}")


def roll_back(agent: Client, role: str, version: str, update: Mapping[str, Any] | None, display: Display) -> None:
    """Roll back with an older or custom scheduler, which has no `rollback` action."""
    if update is None:
        start_update(agent, role, version, display)
    elif update.get("direction", "forward") == "forward":
        send_action(agent, role, action="revert")


def restart_service(agent: Client, project: str, service: str, say: Callable[[str], None]) -> None:
    """Replace a service's instances, and wait for the end: a role has one update at a time. Raises DeployFailed."""
    name = f"{project}/{service}"
    with changes.attempt(name, f"the restart of {name} continues"):
        send_action(agent, project, action="restart", daemon=service)
    try:
        Connection(agent, say).wait(partial(restarted, project, service), within_s=SETTLES_WITHIN_S)
    except WaitFailed as error:
        if not isinstance(error, DeadlineExceeded):
            changes.pending(name, f"{name} was not restarted")
        raise DeployFailed(str(error)) from error
    changes.made(name, f"{name} is restarted")


def send_action(agent: Client, role: str, **action: object) -> None:
    _require_ok(role, act(agent, role=role, **action))


def send_checked_action(
    agent: Client, role: str, accepted: Sequence[str], confirm: Callable[[list[str]], None], **action: object
) -> None:
    """Send a change of version. `confirm` gets the leader's hazards beyond `accepted`, and raises to refuse them."""
    while True:
        response = act(agent, role=role, accepted_hazards=accepted, **action)
        unseen = [hazard for hazard in response.get("hazards") or () if hazard not in accepted]
        if response.get("ok", True) or not unseen:
            break
        confirm(unseen)
        accepted = [*accepted, *unseen]
    _require_ok(role, response)


def _require_ok(role: str, response: Mapping[str, Any]) -> None:
    if not response.get("ok", True):
        raise DeployFailed(f"{role}: {response.get('error')}")


def previous_version(name: str, role: Mapping[str, Any]) -> str:
    """Return the rollback target.

    If the scheduler names none: the source of the update, or the newest older good version.
    """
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


def destination(role: Mapping[str, Any]) -> str | None:
    return update_target(role) or role.get("version")


def unsettled_version(role: Mapping[str, Any]) -> str | None:
    """Return the version that an unchanged deployment must still follow, or None.

    Otherwise, repeating a failed deployment would make it succeed.
    """
    is_first = "rollback_to" in role and role["rollback_to"] is None
    is_starting = role.get("ready", 0) < role.get("wanted", 0) or role.get("waits_for") or role.get("unproven")
    is_changing_or_failing = any(role.get(key) for key in ("update", "cutover", "crash_loops", "given_up"))
    is_unsettled = (is_first and is_starting) or is_changing_or_failing
    return destination(role) if is_unsettled else None
