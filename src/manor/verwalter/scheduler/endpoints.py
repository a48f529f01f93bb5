"""Endpoints for load balancers and `@{ROLE/DAEMON}`, derived from placements and node reports for every engine."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from functools import cache
from typing import Any

from manor.model.round_input import InputNode, RoundInput
from manor.model.schedule import found_at
from manor.model.schedule_parts import Schedule
from manor.verwalter.scheduler.services import service_map

Instances = dict[str, dict[str, list[dict[str, Any]]]]  # role -> daemon -> elements


def add_instances(data: dict[str, Any], round_input: RoundInput) -> dict[str, Any]:
    """Add `addresses` and, unless the scheduler supplied them, `instances`. Empty ones are omitted."""
    found = data["instances"] if "instances" in data else instances_of(data, round_input)
    addresses = _addresses(data, found, round_input.parents)
    if network := service_map(data, round_input):
        data = {**data, "network": network}
    return {**data, **({"instances": found} if found else {}), **({"addresses": addresses} if addresses else {})}


def _addresses(data: Mapping[str, Any], instances: Instances, parents: Sequence[Any]) -> dict[str, str]:
    """Return the address of each `ROLE/DAEMON`.

    It is kept while the daemon is down, because each change restarts its clients.
    """
    known = (parents[0].get("addresses") or {}) if parents and isinstance(parents[0], Mapping) else {}
    addresses = {
        name: address for name, address in known.items() if name.partition("/")[0] in (data.get("roles") or {})
    }
    for role, daemons in instances.items():
        for daemon, endpoints in daemons.items():
            current = [str(endpoint["address"]) for endpoint in endpoints if endpoint.get("address")]
            if current and addresses.get(f"{role}/{daemon}") not in current:
                addresses[f"{role}/{daemon}"] = current[0]
    return dict(sorted(addresses.items()))


def instances_of(data: Mapping[str, Any], round_input: RoundInput) -> Instances:
    """Return each daemon's endpoints, one for each address and port.

    Fails open: if no instance is ready, all are listed as ready. A node without a report keeps its last readiness.
    """
    nodes = round_input.nodes
    serving = {
        host
        for host, node in nodes.items()
        if node.state in ("alive", "unmanaged")
        and found_at(data, "state", "_cluster", "modes", host, "mode") != "maintenance"
    }
    parents = round_input.parents
    before = cache(lambda: _ready_endpoints(parents[0]) if parents and isinstance(parents[0], Mapping) else frozenset())
    endpoints: dict[tuple[str, str], dict[tuple[str, int, str], dict[str, Any]]] = defaultdict(dict)
    for placement in Schedule(data).placements:
        if placement.is_hidden:
            continue
        role, host, daemon = placement.role, placement.host, placement.daemon
        node = nodes.get(host) or InputNode()
        port = _parse_port(placement.port)
        for number in placement.indexes:
            address, is_ready = seen(node, placement.sandbox, f"{placement.process}.{number}")
            endpoint = endpoints[role, daemon].setdefault(
                (host, port or 0, address or ""),
                {"node": host, "address": address or node.address, "port": port, "ready": False, "count": 0},
            )
            endpoint["count"] += 1
            if is_ready is None:
                is_ready = (role, daemon, host, str(port)) in before()
            endpoint["ready"] |= is_ready and host in serving
    found: Instances = {}
    for (role, daemon), by_place in sorted(endpoints.items()):
        listed = found.setdefault(role, {})[daemon] = [by_place[key] for key in sorted(by_place)]
        if not any(endpoint["ready"] for endpoint in listed):
            for endpoint in listed:
                endpoint["ready"] = True
    return found


def _parse_port(port: object) -> int | None:
    if port is None:
        return None
    return int(port) if isinstance(port, int | str) and re.fullmatch("[0-9]{1,5}", str(port)) else None


def seen(node: InputNode, sandbox: str | None, name: str) -> tuple[str | None, bool | None]:
    """Return an instance as its node reports it: its own address, if it has one, and whether it is ready, None if
    unknown.
    """
    report = node.report
    if report is None:
        return None, None
    if sandbox is None or report.instances is None:  # without lithos: always
        return None, True
    instance = report.instances.get(f"{sandbox}/{name}")
    return (instance.address, instance.state == "ready") if instance is not None else (None, False)


def _ready_endpoints(parent: Mapping[str, Any]) -> frozenset[tuple[str, str, str, str]]:
    """Return the role, daemon, node and port of each endpoint that was ready in the parent schedule."""
    listed = parent.get("instances")
    return frozenset(
        (role, daemon, str(endpoint.get("node")), str(endpoint.get("port")))
        for role, daemons in (listed.items() if isinstance(listed, Mapping) else ())
        for daemon, endpoints in daemons.items()
        for endpoint in endpoints
        if endpoint.get("ready") is True
    )
