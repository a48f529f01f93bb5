"""A service while it is compiled, and what the compiler knows about the cluster."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from functools import cached_property
from typing import Any, Final

import msgspec

from manor.deploy.compose.parser.model import Data, Diagnostics, Project
from manor.deploy.compose.parser.resolve import lookup
from manor.deploy.compose.spec import Condition, ServiceSpec
from manor.model.allowances import Allowances
from manor.model.ingress.routes import Route
from manor.model.project_section import MountRecord
from manor.model.release import ReleaseSpec

NOT_ENCRYPTED_YET: Final = "(encrypted by manor deploy)"

KeyPath = tuple[str | int, ...]
RouteCheck = Callable[[Sequence[Route]], Mapping[Route, str]]  # returns why routes would be refused


class Target(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster that a project is compiled for. The defaults are those of a new one."""

    encrypt: Callable[[str, bytes], str] = msgspec.field(default=lambda _name, _value: NOT_ENCRYPTED_YET)
    architecture: str | None = None  # None: this machine's
    own_sandbox: bool = False  # an administrator has written a sandbox for the project
    allowances: Allowances | None = None  # of the project's sandbox; None if unknown
    volumes: Collection[str] | None = None  # those that exist; None if unknown
    mounted_volumes: Collection[str] = ()  # by the running release
    shared_volumes: Mapping[str, str] = {}  # by a new volume's key: the other project's that Docker would mount
    mounts: Sequence[MountRecord] = ()  # earlier decisions; of two for one volume, the later counts
    kept_hostnames: Mapping[str, str] = {}  # by service, from before host names were set
    node_addresses: Collection[str] = ()  # and names
    check_routes: RouteCheck | None = None  # None: only conflicts within the project are found
    empty_mounts: Mapping[str, Collection[str]] = {}  # of each service that runs
    run_id: str = "once"  # new for each command that builds, for `build.no_cache`
    with_anonymous_volumes: Collection[str] = ()  # services whose image's VOLUMEs have had no names so far
    restricted_to: str | None = None  # the architecture that the release records
    ciphertexts: Mapping[str, str] = {}  # by fingerprint; `encrypt` adds each one that it returns
    external_volumes: Collection[str] = ()  # as the last release records them
    running: ReleaseSpec = msgspec.field(default_factory=ReleaseSpec)
    remove_orphans: bool = False


class Service(msgspec.Struct, frozen=True, dict=True):
    """One service of a project. Errors are reported at a key of it, given as a path."""

    name: str
    project: Project
    diagnostics: Diagnostics
    target: Target = msgspec.field(default_factory=Target)

    @property
    def spec(self) -> ServiceSpec:
        return self.project.spec.services[self.name]

    @property
    def data(self) -> Data:
        """All keys as they were parsed, to report those that `spec` leaves out."""
        data: Data = self.project.data["services"][self.name]
        return data

    def get(self, *dotted: str) -> Any:
        """Return the first of these keys that is set, or None."""
        return next((value for key in dotted if (value := lookup(self.data, key)) is not None), None)

    @property
    def extension(self) -> Data:
        extension = self.data.get("x-manor")
        return extension if isinstance(extension, dict) else {}

    @property
    def has_domains(self) -> bool:
        return bool(self.extension.get("domains") or self.extension.get("routes"))

    @cached_property
    def awaited_as(self) -> set[Condition]:
        """The conditions under which other services depend on this one."""
        dependencies = (other.depends_on.get(self.name) for other in self.project.spec.services.values())
        return {dependency.condition for dependency in dependencies if dependency}

    @property
    def runs_before_deploy(self) -> bool:
        return "service_completed_successfully" in self.awaited_as

    @property
    def is_command(self) -> bool:
        return self.runs_before_deploy or "schedule" in self.extension

    def error(self, path: KeyPath, text: str) -> None:
        self.diagnostics.error(self.project.at("services", self.name, *path), text)

    def hazard(self, path: KeyPath, cause: str, remedy: str) -> None:
        self.diagnostics.hazard(self.project.at("services", self.name, *path), cause, remedy)

    def warn(self, path: KeyPath, text: str) -> None:
        self.diagnostics.warn(self.project.at("services", self.name, *path), text)

    def require_allowance(self, path: KeyPath, what: str, needed: Allowances, alternative: str = "remove it") -> None:
        """Refuse something that the project's sandbox does not allow, and name the command that would allow it."""
        allowed = self.target.allowances or (None if self.target.own_sandbox else Allowances())
        if allowed is not None and not allowed.covers(needed):
            remedy = f"have an administrator run `{allowed.missing(needed).command(self.project.name)}`"
            self.error(path, f"the project's sandbox does not allow {what}; {alternative}, or {remedy}")
