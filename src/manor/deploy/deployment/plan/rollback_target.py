"""Choose the version that a rollback leads to."""

from __future__ import annotations

from manor.deploy.client.connection import Connection
from manor.deploy.client.snapshot import fetch_schedule
from manor.deploy.deployment.release import DeployFailed
from manor.model.responses import RoleInfo


def previous_version(name: str, role: RoleInfo) -> str:
    """Return the rollback target.

    If the scheduler names none: the source of the update, or the newest older good version.
    """
    if role.rollback_to is None:
        raise _no_target(name, role)
    if isinstance(role.rollback_to, str):
        return role.rollback_to
    if role.update is not None:
        return role.update.from_
    good = next((version for version in _older_versions(role) if version not in role.failed_versions), None)
    if good is None:
        raise _no_target(name, role)
    return good


def _older_versions(role: RoleInfo) -> list[str]:
    """Return the usable versions before the current one, the newest first."""
    versions = role.versions
    older = versions[versions.index(role.version) + 1 :] if role.version in versions else versions
    return [version for version in older if version not in role.bad_versions]


def _no_target(name: str, role: RoleInfo) -> DeployFailed:
    older = _older_versions(role)
    remedy = "the nodes have no older release, so deploy code that works"
    if older:
        version = next((version for version in older if version not in role.failed_versions), older[0])
        remedy = f"`manor rollback -p {name} {version}` starts that release anyway"
    return DeployFailed(f"{name}: no good version served before {role.version}, so nothing was rolled back; {remedy}")


def is_current(role: RoleInfo, version: str) -> bool:
    """Return whether a role runs a version, with no update under way."""
    return version == role.version and role.update is None


def failed_rollback_target(reads: Connection, name: str, role: RoleInfo) -> str | None:
    """Return the version that served before, if a rollback to it has failed. The scheduler would skip it."""
    failed = [version for version, failure in role.failed_versions.items() if not failure.manual]
    if role.update is not None or not set(failed).intersection(role.versions):
        return None
    state = fetch_schedule(reads).state_of(name)
    previous = None if state is None else state.previous
    return previous if previous in failed and previous in role.versions else None


def rollback_target(name: str, role: RoleInfo, version: str | None) -> str:
    """Return the named version, or the one that served before. Raises DeployFailed if it cannot be reached."""
    if not role.version:
        raise DeployFailed(f"`{name}` is not deployed, so there is nothing to roll back")
    if version is None or version == role.rollback_to:
        return previous_version(name, role)
    if version not in role.versions:
        raise DeployFailed(f"{name}: the nodes do not keep a release {version}; they keep {', '.join(role.versions)}")
    if role.update is not None and version != role.update.from_:
        running = f"an update to {role.update_target}" if role.update_target else "a rollback"
        remedy = f"wait for its end, or undo it with `manor rollback -p {name}`"
        raise DeployFailed(f"{name}: {running} is running; {remedy}")
    return version
