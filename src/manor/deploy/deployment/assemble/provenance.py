"""Find the likely mistakes in a deployment's source, by the rules of `source_hazards.py`, and record its origin."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from msgspec import UNSET, Struct
from msgspec.structs import replace

from manor.config.findings import Finding, Severity
from manor.deploy.client.connection import Connection
from manor.deploy.client.options import read_token, token_variable
from manor.deploy.client.snapshot import fetch_schedule_or_empty
from manor.deploy.deployment.assemble import source_hazards
from manor.deploy.deployment.assemble.checkout import Checkout, changes_below, commits_apart, read_checkout
from manor.deploy.deployment.queries import fetch_origins, fetch_role, fetch_roles
from manor.deploy.deployment.release import BuiltRelease
from manor.model.origin import ANCESTORS_MAX, ORIGIN, Origin
from manor.model.overtaking import UnchangedDeployment
from manor.model.responses import RoleInfo
from manor.vagga.image_store.location import find_store


class Provenance(Struct, frozen=True, kw_only=True):
    """Where a deployment comes from, and where the earlier ones came from."""

    directory: Path
    origin: Origin
    # The origins by role and version.
    deployed: Mapping[str, Mapping[str, Origin | None]]
    # The named volumes of a Compose project. Those of a native role are known only after the build.
    volumes: Collection[str] = ()
    # Whether the command line names the project, as for a second environment.
    is_named: bool = False
    # These are the projects of the targets in manor.yaml.
    targets: Collection[str | None] = ()
    # The directory that also holds the build contexts, if they may be outside of `directory`.
    root: Path | None = None
    # The uncommitted files, relative to the repository.
    changes: Sequence[str] = ()


def fetch_provenance(
    connection: Connection,
    directory: Path,
    roles: Iterable[str],
    env_files: Iterable[Path] = (),
    checkout: Checkout | None = None,
) -> Provenance:
    """Read the `checkout` too, unless the caller has."""
    files = [os.path.relpath(file, directory) for file in env_files]
    origin, changes = checkout or read_checkout(directory)
    origin = replace(origin, env_files=[] if files == [".env"] else files, holds_connections=True)
    # In a CI job, the git user and the host name say nothing.
    if token_variable() and (token := connection.agent.token) and token == read_token(None):
        origin = replace(origin, deployer=token.partition(".")[0])
    deployed = {name: fetch_origins(connection, name) for name in roles}
    return Provenance(directory=directory, origin=origin, deployed=deployed, changes=changes)


def record_origin(release: BuiltRelease, provenance: Provenance) -> BuiltRelease:
    """Return the release with its origin, unless the key is taken."""
    if ORIGIN in release.spec.decoded_from:
        return release
    return release.with_spec(replace(release.spec, origin=provenance.origin))


def check_provenance(connection: Connection, provenance: Provenance) -> Iterator[Finding]:
    """Find another project of the same name, a stale checkout, other env files, and a renamed project."""
    for name in provenance.deployed:
        yield from _check_checkout(connection, provenance, name)
        if not provenance.is_named and (renamed := _describe_rename(connection, provenance, name)):
            yield Finding(Severity.HAZARD, renamed)


def check_uncommitted(provenance: Provenance) -> Iterator[Finding]:
    """Yield a notice if the project has uncommitted changes. Those elsewhere in its repository do not count."""
    to_root = os.path.relpath(provenance.root or provenance.directory, provenance.directory)
    if files := changes_below(os.path.normpath(os.path.join(provenance.origin.directory, to_root)), provenance.changes):
        others = f" and {len(files) - 1} more" if len(files) > 1 else ""
        yield Finding(Severity.NOTICE, f"this release is built with uncommitted changes: {files[0]}{others}")


def describe_unchanged(provenance: Provenance, name: str, role: RoleInfo) -> UnchangedDeployment | None:
    """Return what the leader should keep if this deployment changes nothing. None if it has that, or keeps none."""
    ours = provenance.origin
    theirs = provenance.deployed.get(name, {}).get(role.destination or "")
    if theirs is None or role.destination is None or role.unchanged_deployment is UNSET:
        return None
    earlier = _unchanged_since_release(role)
    known = earlier or theirs
    if (ours.commit, ours.env_revision) == (known.commit, known.env_revision):
        return None
    released = {theirs.short_id, *theirs.ancestors}
    passed = dict.fromkeys([*ours.ancestors, *(earlier.skipped if earlier else ())])
    skipped = [commit for commit in passed if commit not in released][:ANCESTORS_MAX]
    return UnchangedDeployment(
        version=role.destination, commit=ours.commit, env_revision=ours.env_revision, skipped=skipped
    )


def _unchanged_since_release(role: RoleInfo) -> UnchangedDeployment | None:
    last = role.unchanged_deployment
    return last if last and last.version == role.destination else None


def _check_checkout(connection: Connection, provenance: Provenance, name: str) -> Iterator[Finding]:
    role = fetch_role(connection, name)
    running = role.destination
    # A removed project still counts if it has volumes, because they outlive it.
    has_left_volumes = (
        not running and provenance.volumes and _volumes_of(name, role, fetch_schedule_or_empty(connection).pins)
    )
    removed = role.newest_version if has_left_volumes else None
    theirs = provenance.deployed[name].get(running or removed or "")
    if theirs is None:
        return
    ours = provenance.origin
    distance = commits_apart(provenance.directory, theirs.commit)
    hazard = source_hazards.name_taken(name, ours, theirs, distance)
    if hazard is None and running:
        unchanged = _unchanged_since_release(role)
        hazard = source_hazards.stale_checkout(name, ours, theirs, distance, unchanged.skipped if unchanged else ())
    if hazard is not None:
        yield Finding(Severity.HAZARD, hazard)
    if running and theirs.has_stored_env and not ours.has_stored_env:
        problem = f"{name} runs with the cluster's variables, and this deployment would use this computer's"
        yield Finding(
            Severity.HAZARD, f"{problem}; to keep them, add `x-manor: {{ env: cluster }}` to the Compose file"
        )
    elif running and not ours.has_stored_env and (changed := source_hazards.env_files_changed(name, ours, theirs)):
        yield Finding(Severity.HAZARD, changed)


def _volumes_of(name: str, role: RoleInfo, pins: Collection[str]) -> list[str]:
    return sorted({*role.volumes, *(key.partition("/")[2] for key in pins if key.startswith(f"{name}/"))})


def _describe_rename(connection: Connection, provenance: Provenance, name: str) -> str | None:
    """Return a hazard if the project's current data is in the volumes that it had under another name."""
    if not provenance.volumes or fetch_role(connection, name).destination:
        return None
    pins = fetch_schedule_or_empty(connection).pins
    setting = "`project: {}` in its target" if provenance.targets else "`name: {}` in the Compose file"
    for other, role in fetch_roles(connection).items():
        left_behind = _volumes_of(other, role, pins)
        if other == name or other in provenance.targets or not left_behind:
            continue
        theirs = _last_origin(connection, other)
        if theirs is None or not _has_same_source(provenance, other, theirs):
            continue
        is_same_file = theirs.compose_file is not None and theirs.compose_file == provenance.origin.compose_file
        if not is_same_file and set(provenance.volumes).isdisjoint(left_behind):
            continue
        if role.destination:
            return source_hazards.project_renamed(name, other, left_behind, setting.format(other))
        ours = _last_origin(connection, name)
        if ours is None or ours.deployed_at < theirs.deployed_at:
            return source_hazards.removed_project_renamed(name, other, left_behind, setting.format(other))
    return None


def _last_origin(connection: Connection, name: str) -> Origin | None:
    """Return the origin of a project's running release, or of its newest one if it is removed."""
    role = fetch_role(connection, name)
    version = role.destination or role.newest_version or ""
    return fetch_origins(connection, name).get(version)


def _has_same_source(provenance: Provenance, other: str, theirs: Origin) -> bool:
    """Return whether `other` came from this source. Without git, the files that its deployment left here tell."""
    if theirs.commit is None:
        return (find_store(provenance.directory) / ".compose" / other).is_dir()
    return source_hazards.is_same_project(provenance.origin, theirs, None)
