"""The scheduler's former structs for a release, and the functions that read mounts from its document."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
from msgspec.structs import replace

from manor.model.network.service_map import MAX_WAIT_S_MAX
from manor.model.release import Needs, ReleaseSpec, UpdateWatch
from manor.model.versions import Versions, read_releases
from manor.volumes.mounts import ServiceMounts

if TYPE_CHECKING:
    from manor.deployment.release import BuiltRelease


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


def read_versions(metadata: object) -> Versions:
    found = read_releases(metadata)
    return replace(found, usable={name: msgspec.convert(spec.document, Version) for name, spec in found.usable.items()})


def version_problem(value: Any) -> str | None:
    return read_releases({"v0": value}).bad.get("v0")


def contents(self: BuiltRelease) -> Version:
    return msgspec.convert(self.require_runnable().document, Version)


def read_mounts(release: Mapping[str, Any]) -> dict[str, ServiceMounts]:
    return dict(replace(ReleaseSpec.read(release), role=None).service_mounts)


def per_node_volumes(release: Mapping[str, Any]) -> set[str]:
    return {volume for mounts in ReleaseSpec.read(release).service_mounts.values() for volume in mounts.per_node}


def read_only_volumes(volume_mounts: object) -> set[str]:
    return ReleaseSpec.read({"daemons": {"": {"volume_mounts": volume_mounts}}}).daemons[""].read_only_volumes


def as_service_mounts(release: Mapping[str, Any]) -> Mapping[str, ServiceMounts]:
    is_current = all(isinstance(value, ServiceMounts) for value in release.values())
    return release if is_current else ReleaseSpec.read(release).service_mounts


def as_current_versions(versions: Any) -> Any:
    old = {name: release for name, release in getattr(versions, "usable", {}).items() if isinstance(release, Version)}
    converted = {name: ReleaseSpec.read(msgspec.to_builtins(release)) for name, release in old.items()}
    return replace(versions, usable=versions.usable | converted) if old else versions
