"""Released names of `manor.http` that manor no longer uses."""

from __future__ import annotations

from collections.abc import Sequence

from manor.http.ssh import OVERRIDES, is_openssh


def tunnel_command(ssh: Sequence[str]) -> list[str]:
    """Add the options for an `ssh -N -L` that shares no connection."""
    return [*ssh, *OVERRIDES, "-Snone", "-oServerAliveInterval=5"] if is_openssh(ssh) else list(ssh)
