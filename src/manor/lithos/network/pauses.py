"""Which paused services this node holds connections for, and until when. No I/O.

The deadlines run on the node's own clock, so a pause ends even if no further service map arrives.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

import msgspec

from manor.host.lithos_files.field_types import InstanceName
from manor.host.lithos_files.master_config import MasterConfig
from manor.host.lithos_files.state import Record
from manor.lithos.network.routing import Routes, virtual_ip
from manor.model.network.pause_state import PauseState, pause_state
from manor.model.network.service_map import Backend, Pause, Service, ServiceMap

STOP_WITHIN_S: Final = 60.0  # the lease of the state STOPPING, which the leader renews


class Hold(msgspec.Struct, frozen=True):
    """A pause as this node has seen it. `ends_at` is in seconds since boot."""

    pause: Pause
    ends_at: float


def track_pauses(config: MasterConfig, services: ServiceMap, known: Mapping[str, Hold], now: float) -> dict[str, Hold]:
    """Return the map's pauses by virtual IP. Expired ones stay, so that they do not begin again."""
    holds = {}
    for service in services.services.values():
        pause = service.pause
        if pause is None:
            continue
        address = virtual_ip(config, service)
        if address in known and known[address].pause == pause:
            holds[address] = known[address]
        else:
            stop_s = STOP_WITHIN_S if pause_state(service) is PauseState.STOPPING else 0.0
            holds[address] = Hold(pause, now + stop_s + pause.max_wait_s)
    return holds


def divert_paused(
    config: MasterConfig, services: ServiceMap, records: Iterable[Record], holds: Mapping[str, Hold], routes: Routes
) -> None:
    """Send a paused service's connections to the relay, unless an instance on this node takes them."""
    served_here = {service.number for service in routes.service_of.values()}
    entries: set[str] = set()
    for service in services.services.values():
        address = virtual_ip(config, service)
        if address not in holds:
            continue
        if service.number not in served_here:
            routes.diverted.add(address)
        here = service.backends.get(services.node, Backend())
        entries.update(f"{service.sandbox}/{entry}" for entry in (*here.entries, *here.draining))
    for record in records:
        is_awaited = record.ready_at is None or record.name in routes.held_back or record.term_sent_at is not None
        if is_awaited and record.address is not None and InstanceName.parse(record.name).entry in entries:
            routes.never_held.add(record.address)  # or two paused services could wait for each other
    routes.pause_ends_at = min((hold.ends_at for hold in holds.values()), default=None)


def has_draining_client(service: Service, services: ServiceMap | None) -> bool:
    """Return whether a service that depends on this paused one may still need it for its last requests."""
    if service.pause is None or services is None:
        return False
    clients = (services.services[name] for name in service.pause.clients if name in services.services)
    return any(backend.draining for client in clients for backend in client.backends.values())
