"""The scheduler's former structs for a release, and the functions that read mounts from its document."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
from msgspec.structs import replace

from manor.compatibility.retired.shared_dict import SharedDict
from manor.model.network.service_map import MAX_WAIT_S_MAX
from manor.model.release import Needs, ReleaseSpec, UpdateWatch
from manor.model.versions import Versions, read_releases
from manor.volumes.mounts import ServiceMounts

if TYPE_CHECKING:
    from manor.deployment.release import BuiltRelease
    from manor.model.rules.role import RoleRound


class Process(msgspec.Struct, frozen=True, kw_only=True):
    """A daemon or command of one version."""

    image: str
    config: str = ""
    architecture: str = ""
    resources: Needs = Needs()
    named_volumes: tuple[str, ...] = ()
    shipped_volumes: tuple[str, ...] = ()
    volume_mounts: Any = None
    exposed_ports: tuple[str, ...] = ()
    named_ports: tuple[str, ...] | None = None
    min_age_once: bool = False
    start_ahead: bool = False
    after_started: tuple[str, ...] = ()
    patient: bool = False
    rebalance: bool = True
    base_image: str = ""


class Version(msgspec.Struct, frozen=True, kw_only=True):
    daemons: dict[str, Process] = {}
    commands: dict[str, Process] = {}
    role: Any = None
    project: Any = None
    update_watch: UpdateWatch | None = None
    container_format: int = 1
    setup_services: tuple[str, ...] | None = None
    pause_max_wait: Annotated[int, msgspec.Meta(ge=0, le=MAX_WAIT_S_MAX)] | None = None
    origin: Any = None

    images = ReleaseSpec.images

    @property
    def max_wait_s(self) -> int:
        return ReleaseSpec.read({"pause_max_wait": self.pause_max_wait, "origin": self.origin}).max_wait_s


def _as_version(spec: ReleaseSpec) -> Version:
    return msgspec.convert(spec.document, Version)


def _as_spec(version: Version) -> ReleaseSpec:
    return ReleaseSpec.read(msgspec.to_builtins(version))


def read_versions(metadata: object) -> Versions:
    found = read_releases(metadata)
    return replace(found, usable={name: _as_version(spec) for name, spec in found.usable.items()})


def version_problem(value: Any) -> str | None:
    return read_releases({"v0": value}).bad.get("v0")


def contents(self: BuiltRelease) -> Version:
    return _as_version(self.require_runnable())


def read_mounts(release: Mapping[str, Any]) -> dict[str, ServiceMounts]:
    return dict(replace(ReleaseSpec.read(release), role=None).service_mounts)


def per_node_volumes(release: Mapping[str, Any]) -> set[str]:
    return {volume for mounts in ReleaseSpec.read(release).service_mounts.values() for volume in mounts.per_node}


def read_only_volumes(volume_mounts: object) -> set[str]:
    return ReleaseSpec.read({"daemons": {"": {"volume_mounts": volume_mounts}}}).daemons[""].read_only_volumes


def as_service_mounts(release: Mapping[str, Any]) -> Mapping[str, ServiceMounts]:
    is_current = all(isinstance(value, ServiceMounts) for value in release.values())
    return release if is_current else ReleaseSpec.read(release).service_mounts


def as_current_versions(given: Any) -> Any:
    is_released = any(isinstance(release, Version) for release in getattr(given, "usable", {}).values())
    return _shared(given) if is_released else given


def _shared(released: Any) -> Any:
    return replace(released, usable=SharedDict(released.usable, _as_spec, _as_version))


def _get_versions(role: Any) -> Any:
    current = role.releases
    if not isinstance(current.usable, SharedDict):
        _set_versions(role, replace(current, usable={}))
        role.releases.usable.update(current.usable)
    return replace(role.releases, usable=role.releases.usable.released)


def _set_versions(role: RoleRound, released: Versions) -> None:
    role.releases = _shared(released)


versions = property(_get_versions, _set_versions)


def released_daemon(self: RoleRound, daemon: str, slot: str) -> Process | None:
    release = _get_versions(self).usable.get(self.state.slots[slot].version) if self.from_release else None
    return None if release is None else release.daemons.get(daemon)
