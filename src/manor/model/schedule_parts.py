"""Typed readers of a schedule's parts.

A schedule is stored, hashed and passed on as plain JSON, so that whatever a newer or custom scheduler wrote survives.
These structs are only read from it: they ignore unknown fields, and a value of an unexpected type counts as absent.
`role_state.py` has the built-in scheduler's `state`, and `ingress/routes.py` reads the routes.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypeVar

from msgspec import Struct

from manor.model.documents import convert_leniently
from manor.model.schedule import found_at

S = TypeVar("S", bound=Struct)
ScheduleData = Mapping[str, Any]


class ScheduledJob(Struct, frozen=True, kw_only=True):
    schedule: str | None = None


class DeclaredVolume(Struct, frozen=True, kw_only=True):
    replicated: bool = True
    size: int | None = None


class BackupCommand(Struct, frozen=True, kw_only=True):
    """A command that dumps a volume, and the instance (`PROCESS.N`) in which it can run now."""

    node: str
    instance: str
    command: list[str]


class RolePart(Struct, frozen=True, kw_only=True):
    """A role's entry in `roles`. A removed role keeps one, without a version."""

    sandbox: str | None = None
    version: str | None = None
    versions: list[str] = []  # newest first
    declared_by: str | None = None  # `release`, or else it is in roles.yaml
    setup_only: bool = False  # it has only what `manor run` has started before the first deployment
    per_node: list[str] = []  # daemons
    jobs: dict[str, ScheduledJob] = {}
    migrations: list[str] = []
    unmigrated_volumes: list[str] = []
    volume_options: dict[str, DeclaredVolume] = {}
    backup_commands: dict[str, BackupCommand] = {}  # by volume

    @property
    def is_deployed(self) -> bool:
        return bool(self.version) and not self.setup_only


class ServiceBackend(Struct, frozen=True, kw_only=True):
    """A service on one node."""

    entries: list[str] = []
    ready: int = 0
    draining: dict[str, int] = {}


class ServicePart(Struct, frozen=True, kw_only=True):
    sandbox: str = ""
    ports: dict[str, int] = {}
    request_ports: list[int] = []
    listens: bool = False
    backends: dict[str, ServiceBackend] = {}  # by node


class NetworkPart(Struct, frozen=True, kw_only=True):
    """What commands read of `network`. `network/service_map.py` explains the fields, and validates them for lithos."""

    generation: int | None = None  # None: no instance was ever taken out of use, or the leader is too old
    confirmed_generation: int = 0
    services: dict[str, ServicePart] = {}  # by `ROLE/DAEMON`
    errors: dict[str, str] = {}  # service -> why it is not served as declared


def role_part(schedule: ScheduleData, name: str) -> RolePart:
    """Return a role's part. That of an unknown role is empty."""
    return _read(found_at(schedule, "roles", name), RolePart)


def role_parts(schedule: ScheduleData) -> dict[str, RolePart]:
    return {name: role_part(schedule, name) for name in schedule.get("roles") or ()}


def sandbox_of(schedule: ScheduleData, role: str) -> str:
    return role_part(schedule, role).sandbox or role


def network_part(schedule: ScheduleData) -> NetworkPart:
    return _read(schedule.get("network"), NetworkPart)


def _read(part: object, into: type[S]) -> S:
    return convert_leniently(part if isinstance(part, Mapping) else {}, into)
