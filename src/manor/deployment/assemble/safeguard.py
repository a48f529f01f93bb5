"""Find the likely mistakes in a deployment's source, by the rules of `source_hazards.py`, and record its origin."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Iterator
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from manor.client.connection import Connection
from manor.delivery.origin import ORIGIN, Origin, VariableSource
from manor.delivery.progress import Display
from manor.deployment.assemble import source_hazards
from manor.deployment.assemble.checkout import commits_apart, read_origin
from manor.deployment.node_features import nodes_without
from manor.deployment.queries import fetch_origins, fetch_role, fetch_roles
from manor.deployment.question import OnHazard, confirm_hazards
from manor.deployment.release import BuiltRelease, DeployFailed
from manor.deployment.services import schedule_of
from manor.features import Feature
from manor.volumes.pin import read_pins

if TYPE_CHECKING:
    from manor.compose.compiler import CompiledProject


class Safeguard:
    """The checks of one deployment of the project in `directory`. Methods raise DeployFailed to stop it.

    Attributes:
        unconfirmed: the hazards that the user has yet to be asked about.
    """

    def __init__(
        self, reads: Connection, directory: Path, reaction: OnHazard, display: Display, env_files: Iterable[Path] = ()
    ) -> None:
        self._env_files = [os.path.relpath(file, directory) for file in env_files]
        self._reads, self._directory, self._reaction, self._display = reads, directory, reaction, display
        self.unconfirmed: list[str] = []
        self._records_origin: set[str] = set()  # roles; an older node would count the origin as a change

    @cached_property
    def _origin(self) -> Origin:
        env_files = [] if self._env_files == [".env"] else self._env_files
        return msgspec.structs.replace(read_origin(self._directory), env_files=env_files, holds_connections=True)

    def check_roles(self, names: Iterable[str]) -> None:
        """Check native roles before the build. Only their images tell which volumes they use."""
        self.confirm([hazard for name in names for hazard in self._source_hazards(name, has_volumes=False)])

    def check_project(self, project: CompiledProject, *, is_named: bool, compose_file: str | None = None) -> None:
        """Check a Compose project before the build. `is_named`: on the command line, as for a second environment."""
        self._origin = msgspec.structs.replace(self._origin, compose_file=compose_file)
        name = project.name
        found = list(self._source_hazards(name, has_volumes=bool(project.volumes)))
        self.confirm(found if is_named else [*found, *self._rename_hazards(name, project.volumes)])

    def record_variables(self, sources: list[VariableSource]) -> None:
        self._origin = msgspec.structs.replace(self._origin, variables=sources)

    def check_releases(self, releases: Iterable[BuiltRelease]) -> list[BuiltRelease]:
        """Check that the nodes know the releases' options, and return the releases with their origin."""
        return [self._check_release(release) for release in releases]

    def _check_release(self, release: BuiltRelease) -> BuiltRelease:
        require_known_options(self._reads, release.spec.role)
        if release.name not in self._records_origin or ORIGIN in release.spec.decoded_from:  # a user's own key
            return release
        return release.with_spec(msgspec.structs.replace(release.spec, origin=self._origin))

    def _source_hazards(self, name: str, *, has_volumes: bool) -> Iterator[str]:
        origins = fetch_origins(self._reads, name)
        if origins is None:
            return
        self._records_origin.add(name)
        role = fetch_role(self._reads, name)
        running = role.destination
        removed = role.newest_version if has_volumes else None  # its volumes outlive it
        if (theirs := origins.get(running or removed or "")) is None:
            return
        distance = commits_apart(self._directory, theirs.commit)
        hazard = source_hazards.name_taken(name, self._origin, theirs, distance)
        if hazard is None and running:
            hazard = source_hazards.stale_checkout(name, self._origin, theirs, distance)
        if hazard is not None:
            yield hazard
        if running and (changed := source_hazards.env_files_changed(name, self._origin, theirs)):
            if self._reaction is OnHazard.REFUSE:  # a pipeline may use a new temporary file each time
                self._display.say(f"warning: {changed}")
            else:
                yield changed

    def _rename_hazards(self, name: str, volumes: Collection[str]) -> Iterator[str]:
        """Yield a hazard if the project's current data is in the volumes that it had under another name."""
        if not volumes or fetch_role(self._reads, name).destination:
            return
        pins = read_pins(schedule_of(self._reads.get("/v1/schedule")))
        for other, role in fetch_roles(self._reads).items():
            pinned = [key.partition("/")[2] for key in pins if key.startswith(f"{other}/")]
            left_behind = sorted({*role.volumes, *pinned})
            if other == name or not left_behind:
                continue
            theirs = self._last_origin(other)
            if theirs is None or not self._is_this_project(other, theirs):
                continue
            is_same_file = theirs.compose_file is not None and theirs.compose_file == self._origin.compose_file
            if not is_same_file and set(volumes).isdisjoint(left_behind):
                continue
            if role.destination:
                yield source_hazards.project_renamed(name, other, left_behind)
                return
            ours = self._last_origin(name)
            if ours is None or ours.deployed_at < theirs.deployed_at:
                yield source_hazards.removed_project_renamed(name, other, left_behind)
                return

    def _last_origin(self, name: str) -> Origin | None:
        """Return the origin of a project's running release, or of its newest one if it is removed."""
        role = fetch_role(self._reads, name)
        version = role.destination or role.newest_version or ""
        return (fetch_origins(self._reads, name) or {}).get(version)

    def _is_this_project(self, other: str, theirs: Origin) -> bool:
        """Return whether `other` came from this source. Without git, the files that its deployment left here tell."""
        if theirs.commit is None:
            return (self._directory / ".vagga/.compose" / other).is_dir()
        return source_hazards.is_same_project(self._origin, theirs, None)

    def confirm(self, found: list[str]) -> None:
        """Warn of hazards or refuse them at once, or keep them for the one question."""
        if self._reaction is OnHazard.ASK_LATER:
            self.unconfirmed += found
        else:
            confirm_hazards(found, self._reaction, self._display.say, is_deployment=True)


def require_known_options(reads: Connection, declared: object) -> None:
    """Raise DeployFailed if a live node is too old for an option of this `role:` section."""
    if not isinstance(declared, dict):
        return
    backups = declared.get("backups")
    options = [one for one in backups.values() if isinstance(one, dict)] if isinstance(backups, dict) else []
    needs = {
        "to leave volumes out of backups": "no-backup" in declared,
        "for a backup's `restore`": any("restore" in one for one in options),
        "for a backup without a `schedule`": any("schedule" not in one for one in options),
    }
    for purpose in (purpose for purpose, is_needed in needs.items() if is_needed):
        if old := nodes_without(reads, Feature.BACKUPS):
            raise DeployFailed(f"manor on {', '.join(old[:5])} is too old {purpose}; run `manor setup`")
