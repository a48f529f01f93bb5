"""Start and stop manor-storage.service. Functions raise StorageError and OSError."""

from __future__ import annotations

import contextlib
from typing import Final

from manor.host.ceph.programs import StorageError, run
from manor.host.volumes.attached import STATUS_FILE

_UNIT: Final = "manor-storage"
_NOT_ENABLED: Final = (1, 4)  # systemctl(1)
_CONTAINERS_KILLED_WITHIN_S: Final = 5.0


def is_agent_enabled() -> bool:
    return run("systemctl", "is-enabled", _UNIT, tolerated=_NOT_ENABLED).strip() == "enabled"


def start_agent() -> None:
    run("systemctl", "enable", "--now", _UNIT, within_s=None)


def stop_agent() -> None:
    """Wait until it has released its RBD images."""
    if is_agent_enabled():  # after `abandon_agent`, this would wait for a thread that cannot end
        run("systemctl", "stop", _UNIT, within_s=None)
        run("systemctl", "disable", _UNIT)
    STATUS_FILE.unlink(missing_ok=True)


def suspend_agent() -> None:
    """Disable and stop the agent without waiting; it releases its RBD images in the background."""
    run("systemctl", "disable", "--now", "--no-block", _UNIT)


def abandon_agent() -> None:
    """Disable the agent, give it time to stop the volumes' containers, then kill it.

    Without Ceph, it would never finish releasing its RBD images.
    """
    run("systemctl", "disable", _UNIT)
    with contextlib.suppress(StorageError):
        run("systemctl", "stop", _UNIT, within_s=_CONTAINERS_KILLED_WITHIN_S)  # the job goes on after a timeout
    with contextlib.suppress(StorageError):  # it has exited
        run("systemctl", "kill", "--signal=KILL", _UNIT)
    STATUS_FILE.unlink(missing_ok=True)
