"""Find a release that was rolled back, and is about to run again. A repeated pipeline would repeat its damage."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from manor.config.findings import Finding, Severity
from manor.deploy.client.connection import Connection
from manor.deploy.deployment.plan.requests import Change
from manor.deploy.deployment.plan.steps import Action, Plan
from manor.deploy.deployment.queries import fetch_origins
from manor.deploy.deployment.state import ProjectState, fetch_visible_release
from manor.model.origin import Origin
from manor.model.release import ReleaseSpec
from manor.model.versions import version_key


def check_rolled_back(reads: Connection, change: Change, plan: Plan) -> Iterator[Finding]:
    """Yield a hazard if the data was set back too, and otherwise a warning if a migration runs again."""
    state, wanted = change.state, change.wanted
    assert wanted.release is not None
    origins = fetch_origins(reads, state.name)
    migrates = bool(plan.services_to(Action.RUN_JOB))
    for version in sorted(change.role.failed_versions, key=version_key, reverse=True):
        failure = change.role.failed_versions[version]
        # If a dead node has failed the update, the restore has only replaced that node's volumes.
        was_restored = not failure.dead_nodes and _was_set_back(state, version, origins.get(version))
        if not (was_restored or (migrates and failure.manual)):
            continue
        if wanted.rollback_to is not None:
            is_same = version == wanted.rollback_to and was_restored
        else:
            is_same = _is_same_commit(wanted.release, version, state, origins) or _has_same_images(
                wanted.release, fetch_visible_release(reads, state.name, version), state.release
            )
        if is_same:
            yield _describe(state.name, version, was_restored=was_restored, migrates=migrates)
            return


def _was_set_back(state: ProjectState, version: str, origin: Origin | None) -> bool:
    """Return whether a volume has got the data of another release since this one was deployed."""
    fills = (pin.fill for key, pin in state.pins.items() if key.startswith(f"{state.sandbox}/") and pin.fill)
    return origin is not None and any(
        fill.generation > origin.deployed_at and fill.release not in ("", version) for fill in fills
    )


def _is_same_commit(
    wanted: ReleaseSpec, version: str, state: ProjectState, origins: Mapping[str, Origin | None]
) -> bool:
    """Return whether a release is of the same commit as `version`. That says nothing if the running one is too."""
    ours, theirs, running = wanted.origin, origins.get(version), origins.get(state.version or "")
    if ours is None or theirs is None or ours.commit is None or ours.dirty or theirs.dirty:
        return False
    return ours.commit == theirs.commit and (running is None or running.commit != ours.commit)


def _has_same_images(wanted: ReleaseSpec, rolled_back: ReleaseSpec, running: ReleaseSpec) -> bool:
    """Return whether it would start what the rolled-back release did. An image includes its service's settings."""

    def images(release: ReleaseSpec) -> dict[str, tuple[str, str | None]]:
        return {name: (service.image, service.config) for name, service in release.services.items()}

    return images(running) != images(wanted) == images(rolled_back)


def _describe(project: str, version: str, *, was_restored: bool, migrates: bool) -> Finding:
    effect = "its migration would run again" if migrates else "it would run on that data again"
    if was_restored:
        message = f"this is the code of {version}, which was rolled back with its data, and {effect}"
        return Finding(Severity.HAZARD, message, project, "deploy a fix instead")
    return Finding(Severity.WARNING, f"this is the code of {version}, which was rolled back, and {effect}", project)
