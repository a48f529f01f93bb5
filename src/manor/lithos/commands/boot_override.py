"""The node's part of `manor node start-services`: end the hold of `boot_hold.py`, and observe the instances."""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path
from typing import Final

import msgspec

from manor.config.polling import polls
from manor.host.kernel.files import write_whole
from manor.host.lithos_files.boot_override import BootOverride
from manor.host.lithos_files.master_config import DEFAULT_MASTER_CONFIG, Places
from manor.host.lithos_files.state import InstanceStatus, read_status
from manor.lithos.errors import LithosError
from manor.lithos.master.bootstrap import read_master_config
from manor.lithos.master.lock import running_master

STARTED_WITHIN_S: Final = 30.0
_POLL_S: Final = 0.2


class Overridden(msgspec.Struct, frozen=True, kw_only=True):
    """The instances that were held, as they are afterwards."""

    instances: list[InstanceStatus]


def override_boot_hold(
    master: Path = DEFAULT_MASTER_CONFIG, within_s: float = STARTED_WITHIN_S, override: BootOverride | None = None
) -> Overridden:
    """Let the held instances start, except those left out, and wait until they run. Raises LithosError, OSError."""
    override = override or BootOverride()
    _, places = read_master_config(master)
    if running_master(places.pid_file) is None:
        raise LithosError("lithos is not running; see `systemctl status lithos`")
    held = {status.name for status in _read_instances(places) if status.awaits_schedule} - set(override.left_out)
    if not held:
        return Overridden(instances=[])
    write_whole(places.boot_override, msgspec.json.encode(override))
    for _ in polls(within_s, _POLL_S):
        if all(map(has_started, instances := _select(places, held))):
            break
    return Overridden(instances=instances)


def has_started(status: InstanceStatus) -> bool:
    return status.pid is not None or status.state == "completed"


def _select(places: Places, names: Collection[str]) -> list[InstanceStatus]:
    return [status for status in _read_instances(places) if status.name in names]


def _read_instances(places: Places) -> tuple[InstanceStatus, ...]:
    try:
        status = read_status(places.status_file)
    except ValueError as error:
        raise LithosError(str(error)) from error
    if status is None:
        raise LithosError("lithos is starting or stopping; try again")
    return status.instances
