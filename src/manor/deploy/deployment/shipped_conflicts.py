"""Find the edits of a checkout that would not reach a service, because it has written to the same directory.

A node never undoes what a service has written. So the nodes that have the files are asked before anything changes.
The service may write after that, so their reports of the rollout are checked too.
"""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import stat
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path, PurePosixPath
from typing import Final, NamedTuple
from urllib.parse import urlencode

from msgspec.structs import replace

from manor.config.errors import name_first, visible
from manor.config.findings import Finding, Severity
from manor.deploy.compose.git_files import is_ignored
from manor.deploy.compose.images import project_root
from manor.deploy.compose.parser.resolve import shown_path
from manor.deploy.deployment.assemble.image_files import entries_below
from manor.deploy.deployment.plan.requests import Change
from manor.deploy.deployment.release import BuiltRelease, DeployFailed
from manor.host.lithos_files.container import DataVolume
from manor.host.lithos_files.shipped_updates import Entry, EntryKind, ShippedFiles, ShippedUpdate
from manor.http.client import Client, ClientError
from manor.model.release import ReleaseSpec

_NAMED_MAX: Final = 3
_KINDS: Final[dict[str, EntryKind]] = {"d": "directory", "o": "directory", "f": "file", "l": "symlink"}
_NOT_UTF8: Final = re.compile(r"[\ud800-\udfff]")


class _Mount(NamedTuple):
    """A service's mount of a shipped volume."""

    service: str
    mount_point: str
    volume: DataVolume
    image: Path
    source: Path  # the directory of the checkout that the volume's paths are relative to
    inner_mounts: list[str]  # the service's mount points below this one

    def files(self) -> ShippedFiles:
        """Return what is shipped, without the names that are not UTF-8, which JSON cannot carry."""
        listing = {}
        for path, listed in entries_below(self.image, str(self.volume.ship)).items():
            if (kind := _KINDS.get(listed.kind)) and not _NOT_UTF8.search(path + listed.content):
                is_executable = kind == "file" and listed.mode & stat.S_IXUSR
                listing[path] = Entry("executable" if is_executable else kind, listed.content, listed.size)
        return listing

    def shows(self, path: str) -> bool:
        if not PurePosixPath(path).is_relative_to(self.volume.subpath or ""):
            return False
        return not any(map(PurePosixPath(self.in_container(path)).is_relative_to, self.inner_mounts))

    def in_container(self, path: str) -> str:
        return str(self.mount_point / PurePosixPath(path).relative_to(self.volume.subpath or ""))


class ShippedEdit(NamedTuple):
    """A shipped volume that a deployment brings new files for."""

    change: Change
    volume: str
    mounts: list[_Mount]


def find_shipped_edits(changes: Sequence[Change]) -> list[ShippedEdit]:
    return [
        ShippedEdit(change, volume, mounts)
        for change in changes
        if change.built is not None and change.built.compose is not None and change.wanted.release
        for volume, mounts in _changed_mounts(change.built, change.state.release).items()
    ]


def check_shipped_conflicts(agent: Client, edits: Sequence[ShippedEdit]) -> list[Finding]:
    """Return a hazard for each changed file that a node would skip."""
    findings: list[Finding] = []
    for change, volume, mounts in edits:
        for node in _nodes_with(change, volume):
            findings += _ask(agent, change, node, volume, mounts)
    return list(dict.fromkeys(findings))


def verify_shipped_edits(agent: Client, edits: Sequence[ShippedEdit], accepted: Collection[Finding]) -> None:
    """Raise DeployFailed if a rollout has skipped changes beyond the hazards that were accepted before it."""
    findings: list[Finding] = []
    for change, volume, mounts in edits:
        from manor.deploy.deployment.execute.shipped_updates import fetch_shipped_updates  # few deployments have edits

        assert change.built is not None and change.built.compose is not None
        project, root = change.state.name, project_root(change.built.compose)
        for node in _nodes_with(change, volume):
            # The verifier has warned of a node that does not respond.
            with contextlib.suppress(ClientError):
                for update in fetch_shipped_updates(agent, project, node, change.built.begun):
                    if update.volume == volume:
                        findings += _describe(project, root, _only_missed(update, accepted), mounts)
    if late := [str(finding) for finding in dict.fromkeys(findings) if finding not in accepted]:
        summary = "the release is running, but without the changes below, which met a hazard after the check"
        raise DeployFailed("\n".join([summary, *late]))


def _only_missed(update: ShippedUpdate, accepted: Collection[Finding]) -> ShippedUpdate:
    # One hazard stands for all lacking files, and the report of a rollout lists fewer, so the two cannot be compared.
    left = [] if accepted else [path for path in update.left if path in update.missed]
    databases = [path for path in update.databases if path in update.missed]
    conflicts = [path for path in update.missed if path in update.conflicts]
    return replace(update, databases=databases, conflicts=conflicts, unlisted=0, left=left, left_count=len(left))


def _nodes_with(change: Change, volume: str) -> Sequence[str]:
    pin = change.state.pins.get(f"{change.state.sandbox}/{volume}")
    return change.role.nodes if pin is None else [pin.host]


def _changed_mounts(release: BuiltRelease, running: ReleaseSpec) -> dict[str, list[_Mount]]:
    """Return the mounts of the shipped volumes that a new image brings files for, by volume."""
    mounts: dict[str, list[_Mount]] = {}
    changed: set[str] = set()
    services = {name: record for name, record in release.spec.services.items() if record.shipped_volumes}
    for name, record, root, config in release.built(services):
        if name not in running.services or running.services[name].image != record.image:
            changed.update(record.shipped_volumes)
        sources = release.mounted.get(record.image, {})
        for mount_point, volume in config.volumes.items():
            if isinstance(volume, DataVolume) and volume.name and volume.ship:
                directory = volume.ship.lstrip("/")
                source = sources.get(directory) or sources[f"{directory}/{volume.subpath}"].parent
                inner = [
                    other for other in config.volumes if PurePosixPath(mount_point) in PurePosixPath(other).parents
                ]
                mounts.setdefault(volume.name, []).append(_Mount(name, mount_point, volume, root, source, inner))
    return {volume: mounts[volume] for volume in sorted(changed & mounts.keys())}


def _ask(agent: Client, change: Change, node: str, volume: str, mounts: list[_Mount]) -> Iterator[Finding]:
    project = change.state.name
    route = f"/v1/shipped-conflicts/{project}?{urlencode({'node': node})}"
    try:
        updates = agent.send("POST", route, {volume: mounts[0].files()}, list[ShippedUpdate])
    except ClientError as error:
        # A node that is down holds up no deployment, unless it is known to have the service's writes.
        if volume in change.state.volumes:
            cause = f"cannot tell whether {node} would skip changes to the volume `{volume}` ({error})"
            yield Finding(Severity.HAZARD, cause, project, "deploy again when it responds")
        return
    assert change.built is not None and change.built.compose is not None
    for update in updates:
        yield from _describe(project, project_root(change.built.compose), update, mounts)


def _describe(project: str, root: Path, update: ShippedUpdate, mounts: list[_Mount]) -> Iterator[Finding]:
    source = mounts[0].source
    for path in update.conflicts:
        is_inside_blocked = any(path.startswith(f"{blocked}/") for blocked in update.blocked)
        if not is_inside_blocked and (mount := _mount_of(path, mounts)):
            yield _conflict(project, mount, path, is_blocked=path in update.blocked)
    lacking = [path for path in update.left if not os.path.lexists(source / path)]
    shown_by = {path: _mount_of(path, mounts) for path in lacking}
    for mount in mounts:
        if paths := [path for path in lacking if shown_by[path] is mount]:
            yield _lacking(project, mount, paths, update.left_count - len(update.left))
    for database in (source / path for path in update.databases):
        # One that git ignores is the data of a local run, and no edit.
        if not is_ignored(root, database):
            yield Finding(
                Severity.HAZARD,
                visible(
                    f"the changes to {shown_path(database)} would not be deployed, because it is a database in use"
                ),
                project,
                "if the service only reads it, mount it `:ro`; if it is local data, add it to .gitignore",
            )
    if update.unlisted:
        yield Finding(
            Severity.HAZARD, f"{update.unlisted} more files in {shown_path(source)} would be skipped", project
        )


def _mount_of(path: str, mounts: list[_Mount]) -> _Mount | None:
    """Return a mount through which a service sees a path, and a writable one if there is any."""
    return min((mount for mount in mounts if mount.shows(path)), key=lambda mount: mount.volume.read_only, default=None)


def _lacking(project: str, mount: _Mount, paths: list[str], unlisted: int) -> Finding:
    """Describe untracked files that the user may have deleted, or that a fresh clone has never had."""
    names = name_first([shown_path(mount.source / path) for path in paths], _NAMED_MAX, unlisted=unlisted)
    arguments = ["PATH..."] if unlisted else [mount.in_container(path) for path in paths]
    command = shlex.join(["manor", "exec", f"{project}/{mount.service}", "rm", *arguments])
    cause = f"this checkout lacks untracked files that the running release has, and they would not be deleted: {names}"
    remedy = f"to keep them, deploy once with --yes; to delete them, run `{command}`, and deploy again"
    return Finding(Severity.HAZARD, visible(cause), project, visible(remedy))


def _conflict(project: str, mount: _Mount, path: str, *, is_blocked: bool) -> Finding:
    local = mount.source / path
    service = f"{project}/{mount.service}"
    inside = mount.in_container(path)
    if is_blocked:
        what = "a file" if local.is_dir() and not local.is_symlink() else "a directory with files"
        cause = f"{shown_path(local)} would not be deployed, because the service has {what} of its own there"
        remedy = f"move that away with `{shlex.join(['manor', 'exec', service, 'mv', inside, f'{inside}.old'])}`"
    elif not os.path.lexists(local):
        cause = f"{shown_path(local)} would not be deleted, because the service has changed it"
        remedy = f"delete it with `{shlex.join(['manor', 'exec', service, 'rm', inside])}`"
    else:
        copies = (f"{service}:{inside}", os.path.join(".", shown_path(local)))
        cause = (
            f"your change to {shown_path(local)} would not be deployed, because the service has changed that file too"
        )
        remedy = (
            f"replace the service's version with `manor cp {shlex.join(reversed(copies))}`,"
            f" or take it with `manor cp {shlex.join(copies)}`"
        )
    return Finding(Severity.HAZARD, visible(cause), project, visible(f"{remedy}, and deploy again"))
