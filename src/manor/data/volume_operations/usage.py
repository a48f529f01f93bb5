"""Check that services use what a restore or load has put into volumes. The nodes' side is `backup/content_check.py`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from manor.config.errors import ManorError
from manor.data.backup.model import BackupFailed
from manor.data.backup.protocol import CheckUpload, CheckUsed
from manor.data.volume_operations.access import VolumeAccess
from manor.data.volume_operations.backup_nodes import BackupNodes
from manor.data.volume_operations.lookup import fetch_inventory
from manor.model.schedule_parts import Schedule
from manor.model.views.volumes import VolumeInfo, users_of
from manor.model.volumes.operation import Step


def check_upload(access: VolumeAccess, key: str, node: str) -> str:
    """Return why services probably would not find an upload, or nothing. Raises ManorError if that is certain."""
    try:
        return BackupNodes(access).call(node, CheckUpload(volume=key)).doubt
    except BackupFailed as error:
        raise ManorError(f"nothing was loaded: {error}") from error


def require_used(access: VolumeAccess, steps: Sequence[Step], *, accepts_doubt: bool = False) -> None:
    """Raise ManorError if the services, which are ready by now, ignore the data of these steps, or may do so."""
    filled = [step for step in steps if not step.source and not step.empty]
    if not filled:
        return
    volumes = fetch_inventory(access).volumes
    for warning in check_mounted(filled, access.schedule(), volumes):
        access.warn(warning)
    for step in filled:
        volume = volumes.get(step.volume)
        if volume is None or volume.node is None:
            continue
        try:
            doubt = BackupNodes(access).call(volume.node, CheckUsed(volume=step.volume)).doubt
        except BackupFailed as error:
            raise ManorError(f"the data is in {step.volume}, but is not used: {error}") from error
        if doubt and not accepts_doubt:
            raise ManorError(f"the data is in {step.volume}, but may go unused: {doubt}")
        if doubt:
            access.warn(f"{step.volume} on {volume.node} may go unused: {doubt}")


def check_mounted(filled: Sequence[Step], schedule: Schedule, volumes: Mapping[str, VolumeInfo]) -> list[str]:
    """Raise ManorError if a deployed project runs without the data that it was given, and return warnings.

    A project's restore also brings back volumes that it has stopped using. That only warns, unless one of them is new
    here while a mounted volume got nothing, as after a rename.
    """
    sandbox = filled[0].volume.partition("/")[0]
    unmounted = [step for step in filled if not users_of(schedule, step.volume)]
    if not unmounted or not _is_deployed(schedule, sandbox):
        return []
    mounted = {key for key, volume in volumes.items() if key.startswith(f"{sandbox}/") and volume.users and volume.node}
    left_out = sorted(mounted - {step.volume for step in filled} - schedule.excluded_volumes)
    text = f"the data is in {', '.join(step.volume for step in unmounted)}, but no service mounts that"
    may_be_renamed = bool(left_out) and any(not step.generation for step in unmounted)
    if len(unmounted) < len(filled) and not may_be_renamed:
        return [text]
    instead = f" (they use {', '.join(left_out)})" if left_out else ""
    raise ManorError(f"{text}{instead}; deploy a service that does")


def _is_deployed(schedule: Schedule, sandbox: str) -> bool:
    return any(role.sandbox == sandbox and role.is_deployed for role in schedule.roles.values())
