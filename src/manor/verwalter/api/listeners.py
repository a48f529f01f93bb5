"""The handler of `/v1/listeners`: the TCP ports on which a role's instances on this node listen, read on demand."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path

from manor.host.kernel.tcp_sockets import listening_sockets
from manor.http.message import Request
from manor.lithos import process_config as lithos
from manor.model.responses import OpenPorts
from manor.model.schedule_parts import Schedule


class ListenerHandlers:
    def __init__(self, master: Callable[[], Path], schedule: Callable[[], Schedule]) -> None:
        self._master = master
        self._schedule = schedule

    def of_role(self, request: Request) -> dict[str, OpenPorts]:
        """Return the open ports of a role's instances on this node, by instance name. Blocks."""
        sandbox = self._schedule().role(request.parameters["role"]).sandbox
        master = self._master()
        if sandbox is None or not master.exists():
            return {}
        places = lithos.Places.of(lithos.read_master(master).value, master)
        status = lithos.read_status(places.status_file)
        return {} if status is None else _find_open_ports(status, sandbox)


def _find_open_ports(status: lithos.MasterStatus, sandbox: str) -> dict[str, OpenPorts]:
    """Return the open ports of the sandbox's ready instances that have `networks`.

    Others may share the node's sockets, or be handed some by lithos.
    """
    found = {}
    for instance in status.instances:
        has_own_sockets = instance.overlay_address is not None and not instance.ports
        is_ready = instance.state == "ready"
        if instance.name.startswith(f"{sandbox}/") and has_own_sockets and is_ready and instance.pid is not None:
            sockets = list(listening_sockets(instance.pid))
            reachable = {socket.port for socket in sockets if not socket.is_loopback}
            found[instance.name] = OpenPorts(
                ports=sorted(reachable),
                loopback_ports=sorted({socket.port for socket in sockets} - reachable),
                ready_for_ms=max(0, int(1000 * time.time()) - instance.since),
            )
    return found
