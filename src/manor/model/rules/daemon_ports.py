"""The ports of one version of a daemon: those that it declares, or else those that its image exposes."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from manor.model.declaration import Daemon
from manor.model.ingress.route_options import DeclaredRoute
from manor.model.ingress.routes import default_target
from manor.model.role_state import Setup


def listening_ports(daemon: Daemon, setup: Setup | None) -> Sequence[str]:
    if daemon.listen is not None:
        return daemon.listen
    return () if setup is None else setup.exposed_ports


def routes_with_ports(daemon: Daemon, setup: Setup | None) -> list[DeclaredRoute]:
    """Return the daemon's long routes, each with the port that it leads to in this version."""
    listen = listening_ports(daemon, setup)
    return [
        route if route.port else msgspec.structs.replace(route, port=default_target(listen)) for route in daemon.routes
    ]
