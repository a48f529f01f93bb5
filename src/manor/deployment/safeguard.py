"""Compare a deployment with what runs, and ask before one that is probably a mistake. `hazards.py` has the rules."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Collection, Iterable, Iterator, Mapping
from enum import Enum, auto
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from manor.config.prompt import is_confirmed
from manor.delivery.origin import ORIGIN, Origin
from manor.delivery.progress import Display
from manor.deployment import hazards
from manor.deployment.cached_reads import CachedReads
from manor.deployment.checkout import commits_apart, read_origin
from manor.deployment.node_features import nodes_without
from manor.deployment.release import DeployFailed, Release
from manor.deployment.updates import destination
from manor.features import Feature
from manor.http.client import Client, Refused
from manor.vagga.steps.image_config import is_image_volume

if TYPE_CHECKING:
    from manor.compose.compiler import NativeProject


class OnHazard(Enum):
    ASK = auto()
    WARN = auto()
    REFUSE = auto()


def choose_reaction(*, strict: bool, may_ask: bool) -> OnHazard:
    """Some CI systems give a job a terminal that nobody watches."""
    if strict:
        return OnHazard.REFUSE
    is_watched = os.isatty(0) and os.isatty(1) and os.environ.get("CI", "").lower() in ("", "0", "false")
    return OnHazard.ASK if may_ask and is_watched else OnHazard.WARN


def fetch_origins(agent: Client | CachedReads, role: str) -> dict[str, Origin | None] | None:
    """Version -> where it came from. None if the node is too old to record origins."""
    try:
        origins: dict[str, Origin | None] = agent.get(f"/v1/releases/{role}", dict[str, Origin | None])
    except Refused as error:
        if error.status != 404:
            raise
        return None
    return origins


class Safeguard:
    """The checks of one deployment of the project in `directory`. Methods raise DeployFailed to stop it."""

    def __init__(
        self, reads: CachedReads, directory: Path, reaction: OnHazard, display: Display, env_files: Iterable[Path] = ()
    ) -> None:
        self._env_files = [os.path.relpath(file, directory) for file in env_files]
        self._reads, self._directory, self._reaction, self._display = reads, directory, reaction, display
        self._records_origin: set[str] = set()  # roles; an older node would count the origin as a change
        self._given_up: set[tuple[str, str]] = set()  # role and volume, already reported

    @cached_property
    def _origin(self) -> Origin:
        env_files = [] if self._env_files == [".env"] else self._env_files
        return msgspec.structs.replace(read_origin(self._directory), env_files=env_files)

    def check_roles(self, names: Iterable[str]) -> None:
        """Check native roles before the build. Only their images tell which volumes they use."""
        self._confirm([hazard for name in names for hazard in self._source_hazards(name, has_volumes=False)])

    def check_project(self, project: NativeProject, *, is_named: bool) -> None:
        """Check a Compose project before the build. `is_named`: on the command line, as for a second environment."""
        name = project.name
        volumes = {volume for volume, options in project.volumes.items() if "ship" not in options}
        in_use = self._role(name).get("volumes") or ()
        of_images = {volume for volume in in_use for service in project.images if is_image_volume(volume, service)}
        kept = {*project.volumes, *of_images, *volumes_of(project.release)}  # so far the release has only orphans'
        found = [*self._source_hazards(name, has_volumes=bool(volumes)), *self._volume_hazards(name, volumes, kept)]
        self._confirm(found if is_named else [*found, *self._rename_hazards(name, volumes)])

    def check_releases(self, releases: Iterable[Release]) -> None:
        """Check the volumes that only the built images revealed, and record each release's origin."""
        found: list[str] = []
        for release in releases:
            require_known_options(self._reads, release.metadata.get("role"))
            mounted, shipped = (volumes_of(release.metadata, key) for key in ("named_volumes", "shipped_volumes"))
            found += self._volume_hazards(release.name, mounted - shipped - release.adopted, shipped | release.adopted)
            if release.name in self._records_origin:
                release.metadata.setdefault(ORIGIN, msgspec.to_builtins(self._origin))
        self._confirm(found)

    def _role(self, name: str) -> Mapping[str, Any]:
        return self._reads.get("/v1/roles").get(name) or {}

    def _source_hazards(self, name: str, *, has_volumes: bool) -> Iterator[str]:
        origins = fetch_origins(self._reads, name)
        if origins is None:
            return
        self._records_origin.add(name)
        role = self._role(name)
        running = destination(role)
        removed = next(iter(role.get("versions") or ()), None) if has_volumes else None  # its volumes outlive it
        if (theirs := origins.get(running or removed or "")) is None:
            return
        distance = commits_apart(self._directory, theirs.commit)
        hazard = hazards.name_taken(name, self._origin, theirs, distance)
        if hazard is None and running:
            hazard = hazards.stale_checkout(name, self._origin, theirs, distance)
        if hazard is not None:
            yield hazard
        if running and (changed := hazards.env_files_changed(name, self._origin, theirs)):
            if self._reaction is OnHazard.REFUSE:  # a pipeline may use a new temporary file each time
                self._display.say(f"warning: {changed}")
            else:
                yield changed

    def _volume_hazards(self, name: str, volumes: Collection[str], kept: Collection[str]) -> Iterator[str]:
        role = self._role(name)
        in_use = set(role.get("volumes") or ())
        left = {volume for volume in in_use - {*volumes, *kept} if (name, volume) not in self._given_up}
        if not left:
            return
        reports = (node["report"] or {} for node in self._reads.get("/v1/nodes").values())
        sandboxes = ((report.get("sandboxes") or {}).get(role.get("sandbox")) or {} for report in reports)
        existing = in_use.union(*(sandbox.get("volumes") or () for sandbox in sandboxes))
        if hazard := hazards.volumes_replaced(name, left, set(volumes) - existing):
            self._given_up |= {(name, volume) for volume in left}
            yield hazard

    def _rename_hazards(self, name: str, volumes: Collection[str]) -> Iterator[str]:
        if destination(self._role(name)):
            return
        for other, role in self._reads.get("/v1/roles").items():
            if shared := set(volumes).intersection(role.get("volumes") or ()):
                theirs = (fetch_origins(self._reads, other) or {}).get(destination(role) or "")
                if theirs and hazards.is_same_project(self._origin, theirs, None):
                    yield hazards.project_renamed(name, other, shared)
                    return

    def _confirm(self, found: list[str]) -> None:
        for hazard in found:
            self._display.say(f"warning: {hazard}")
        if not found or self._reaction is OnHazard.WARN:
            return
        if self._reaction is OnHazard.REFUSE:
            raise DeployFailed("nothing was deployed, because of --strict; leave it out to deploy anyway")
        with contextlib.suppress(EOFError):
            if is_confirmed(self._display.say, question="Deploy anyway?"):
                return
        raise DeployFailed("nothing was deployed")


def require_known_options(reads: CachedReads, declared: object) -> None:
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


def volumes_of(release: Mapping[str, Any], key: str = "named_volumes") -> set[str]:
    processes = [*(release.get("daemons") or {}).values(), *(release.get("commands") or {}).values()]
    return {name for process in processes for name in process.get(key, ())}
