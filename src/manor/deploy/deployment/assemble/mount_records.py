"""Collect what a cluster has recorded about a project's mounted paths, also if the project is only restored."""

from __future__ import annotations

from collections.abc import Mapping

from manor.deploy.client.connection import Connection
from manor.deploy.client.snapshot import fetch_schedule
from manor.deploy.compose.parser.model import Project
from manor.http.client import Client
from manor.model.project_section import MountRecord
from manor.model.release import ReleaseSpec
from manor.model.volumes.pin import VolumePin


def fetch_pins(agent: Client | Connection, project: Project) -> dict[str, VolumePin]:
    """Return the project's volumes by name, mounted or not. One that mounts no path does without the request."""
    if not any(mount.type == "bind" for service in project.spec.services.values() for mount in service.volumes):
        return {}
    prefix = f"{project.name}/"
    pins = fetch_schedule(agent).pins
    return {key.removeprefix(prefix): pin for key, pin in pins.items() if key.startswith(prefix)}


def known_mounts(pins: Mapping[str, VolumePin], running: ReleaseSpec, removed: ReleaseSpec) -> list[MountRecord]:
    """Return the records in rising precedence. A volume may have been restored since its project was removed."""
    of_volumes = [pin.mount for pin in pins.values() if pin.mount is not None]
    return [*removed.mounts, *of_volumes, *running.mounts]
