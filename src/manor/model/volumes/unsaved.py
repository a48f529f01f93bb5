"""What is reported of a server that keeps its data in memory, and has not saved it within its grace period."""

from __future__ import annotations

from typing import Final

import msgspec

from manor.config.findings import warning_line

_REMEDY: Final = "free space on the volume's disk if that is full, or else raise `stop_grace_period`"


class KilledServer(msgspec.Struct, frozen=True, kw_only=True):
    """A container that was killed before its server had saved."""

    id: str  # of the container
    instance: str  # SANDBOX/PROCESS.N
    volume: str  # its name, or the mount point of a host path
    grace_s: float

    def warning(self, node: str) -> str:
        return warning_line(
            f"{self.instance} on {node} was killed, because Redis had not saved within {self.grace_s:g} s; "
            f"the volume `{self.volume}` lacks its writes since the last save",
            _REMEDY,
        )


def describe_spared(instance: str, node: str) -> str:
    """Return why an operation gives up."""
    return f"Redis in {instance} on {node} has not saved its data in time, and a kill would lose it; {_REMEDY}"
