"""What a forgotten node applies in place of the cluster's schedule."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec.structs import replace

from manor.model.schedule import Envelope
from manor.verwalter.storage import Deployed


def standby_schedule(envelope: Envelope, hostname: str, deployed: Mapping[str, Deployed]) -> Envelope:
    """Return a schedule without services or routes, in which each role that was rendered here has no daemons.

    Leaving the roles out would not do: their containers would keep running as orphans.
    """
    roles = {name: {**role.variables, "daemons": {}, "commands": {}} for name, role in deployed.items()}
    return replace(envelope, data={"nodes": {hostname: {"roles": roles}}})
