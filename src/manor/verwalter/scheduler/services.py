"""Service discovery on the leader: derive the service map from a schedule and the node reports. No I/O.

This runs after every scheduler engine. A role declares `services` and `networks`; the result is the schedule's
`network`, which each node passes to lithos.

Virtual IPs, node ports and subnets are kept from the parent schedules. New ones start at a hash of the name, so both
sides of a network partition almost always choose alike, and a released value is unlikely to be reused soon.
"""

from __future__ import annotations

import contextlib
import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, TypeVar

import msgspec

from manor.lithos import process_config as lithos
from manor.model.data_observation import DataRequest
from manor.model.ingress.routes import Route, declared_routes, grant, split_routes
from manor.model.network.allocation import PORTS_PER_ROLE_MAX, TUNNEL, allocate, routable_ipv4
from manor.model.network.expected_ports import ExpectedPorts
from manor.model.network.service_map import InstanceIp
from manor.model.reports import Instance
from manor.model.round_input import InputNode, RoundInput
from manor.model.schedule import found_at
from manor.model.schedule_parts import Schedule
from manor.model.volumes.stores import Succession
from manor.verwalter.scheduler.generations import number_map
from manor.verwalter.scheduler.instance_ips import assign_positions
from manor.verwalter.scheduler.instance_names import with_instance_names
from manor.verwalter.scheduler.pauses import with_pause
from manor.verwalter.scheduler.quiet_nodes import list_quiet
from manor.verwalter.scheduler.release_ips import SIDES, assign_releases, keep_protection

T = TypeVar("T")

DRAINING_MS: Final = 60_000  # how long a removed entry stays a backend of last resort, unless it is stopping
MOVED_PORT_MS: Final = 15_000  # how long both ports work after the update, while each ingress reloads


class _Declared(msgspec.Struct, frozen=True):
    sandbox: str
    ports: list[str]
    aliases: tuple[str, ...]
    routes: list[Route]
    networks: tuple[str, ...]
    standby_routes: frozenset[str]  # another service has them for now; their target ports stay reachable
    expected_ports: dict[str, ExpectedPorts]
    moved_ports: tuple[lithos.MovedPort, ...]


class _Host(msgspec.Struct, frozen=True):
    instances: Mapping[str, Instance] | None  # None: the node has not reported
    is_preferred: bool
    is_unmanaged: bool = False  # it may not have heard that an instance is to stop


_NO_BACKEND: Final = lithos.Backend()
_NOT_REPORTED: Final = Instance(state="", since=0)


def service_map(data: Mapping[str, Any], round_input: RoundInput) -> dict[str, Any]:
    """Return the `network` of the schedule `data`; empty if it has no use for one.

    A service that cannot be provided is left out, with the reason under `errors`.
    """
    declared: dict[str, _Declared] = {}
    networks: dict[str, tuple[str, ...]] = {}
    upcoming: dict[str, tuple[str, ...]] = {}
    successions: dict[str, Succession] = {}
    data_requests: dict[str, DataRequest] = {}
    errors: dict[str, str] = {}
    for role, part in sorted((data.get("roles") or {}).items()):
        sandbox = part.get("sandbox", role)
        if isinstance(sandbox, str) and lithos.is_plain_name(sandbox):
            try:
                declared |= _declared_services(role, sandbox, part.get("services"))
            except ValueError as error:
                errors[role] = str(error)
            with contextlib.suppress(ValueError):  # a template variable of the same name
                if joined := _host_names(part.get("networks") or ()):
                    networks[sandbox] = tuple(sorted({*networks.get(sandbox, ()), *joined}))
            with contextlib.suppress(ValueError):
                if images := msgspec.convert(part.get("upcoming_images", ()), tuple[str, ...]):
                    upcoming[sandbox] = upcoming.get(sandbox, ()) + images
            with contextlib.suppress(ValueError):
                by_daemon = msgspec.convert(part.get("successions", {}), dict[str, Succession])
                successions |= {f"{sandbox}/{daemon}": succession for daemon, succession in by_daemon.items()}
            with contextlib.suppress(ValueError):
                if "data_request" in part:
                    data_requests[sandbox] = msgspec.convert(part["data_request"], DataRequest)
    if not (declared or errors or successions or data_requests or data.get("quiet")):
        return {}
    parents = _previous_maps(round_input.parents)
    quiet = list_quiet(data, parents, round_input.nodes)
    previous = _first_wins(parent.services for parent in parents)
    declared = {name: _with_moves(service, previous.get(name), round_input.now) for name, service in declared.items()}
    has_overlay = any(declaration.networks for declaration in declared.values())
    previous_numbers = _numbers_of(previous)
    numbers = allocate(declared, previous_numbers, lithos.SERVICE_NUMBERS)
    port_names = [TUNNEL] if has_overlay else []
    port_names += [f"{name}:{port}" for name, declaration in declared.items() for port in declaration.ports]
    previous_tunnel = _first_wins({TUNNEL: parent.tunnel_port} for parent in parents if parent.tunnel_port)
    previous_ports = {
        f"{name}:{port}": number for name, service in previous.items() for port, number in service.ports.items()
    }
    node_ports = allocate(port_names, previous_tunnel | previous_ports, lithos.NODE_PORTS)
    placed, services, hosts = _placed(data), {}, _living_hosts(data, round_input)
    dead = round_input.nodes.keys() - hosts.keys()
    for name, declaration in declared.items():
        ports = {port: node_ports[key] for port in declaration.ports if (key := f"{name}:{port}") in node_ports}
        if len(ports) < len(declaration.ports):
            errors[name] = f"all {len(lithos.NODE_PORTS)} node ports are in use; remove unused `listen` ports"
        if (ports or declaration.networks) and name in numbers:
            before = previous[name].backends if name in previous else {}
            backends = _backends(declaration.sandbox, placed.get(name, {}), before, hosts, round_input.now)
            if declaration.networks:
                backends = {
                    host: _with_addresses(
                        backend, declaration.sandbox, placed.get(name, {}).get(host, {}), before.get(host), hosts[host]
                    )
                    for host, backend in backends.items()
                }
            # Unused while their nodes are dead; but one that returns then gets traffic without a new schedule.
            backends = backends or {
                host: lithos.Backend(entries=backend.entries, starting_addresses=backend.addresses)
                for host, backend in before.items()
                if host in dead
            }
            services[name] = lithos.Service(
                sandbox=declaration.sandbox,
                number=numbers[name],
                ports=ports,
                aliases=declaration.aliases,
                backends=backends,
                networks=declaration.networks,
                listens=bool(declaration.networks)
                and _listens(declaration.sandbox, backends, placed.get(name, {}), hosts, previous.get(name)),
                request_ports=_request_ports(declaration),
                moved_ports=declaration.moved_ports,
                expected_ports=declaration.expected_ports,
                never_ready=bool(declaration.networks) and _was_never_ready(backends, previous.get(name)),
            )
    sticky = {name: services[name] for name in services if any(route.sticky for route in declared[name].routes)}
    services |= _with_instance_ips(sticky, previous, _first_wins([numbers, previous_numbers]))
    reports = {name: host.instances for name, host in hosts.items()}
    routed = {name: service for name, service in services.items() if service.networks and service.request_ports}
    services |= _with_release_ips(routed, reports, _first_wins([_numbers_of(services), previous_numbers]))
    for name, service in services.items():
        if service.networks:
            service = with_instance_names(name, service, previous.get(name), placed.get(name, {}), reports)
        allowed, awaits_availability = _allowed_pause(data, name)
        services[name] = with_pause(
            service, previous.get(name), allowed, reports, round_input.now, awaits_availability=awaits_availability
        )
    nodes = _nodes(round_input.nodes, parents, has_overlay=has_overlay)
    if has_overlay and len(nodes) > len(lithos.SUBNET_NUMBERS):
        errors["all roles"] = f"only {len(lithos.SUBNET_NUMBERS)} nodes get a subnet; forget the dead ones"
    generation, confirmed = number_map(services, parents, round_input.nodes, quiet.keys())
    result = lithos.ServiceMap(
        version=1,
        nodes=nodes,
        networks=networks,
        services=services,
        tunnel_port=node_ports.get(TUNNEL),
        generation=generation,
        confirmed_generation=confirmed,
        upcoming_images=upcoming,
        successions=successions,
        data_requests=data_requests,
        quiet=quiet,
    )
    held = [route for parent in round_input.parents for route in Schedule(parent).routes]
    wanted = (route for name in services for route in declared[name].routes)
    active = [route for route in wanted if str(route) not in declared[route.service].standby_routes]
    routes, refused = grant(keep_protection(active, held, services), held, Schedule(data).allowed_domains)
    errors |= {route.service: reason for route, reason in refused.items()}
    plain, extended = (msgspec.json.decode(msgspec.json.encode(part)) for part in split_routes(routes))
    # Schedules store `compress` beside the routes.
    compressed = [index for index, route in enumerate(extended) if (route.get("options") or {}).pop("compress", False)]
    extra = {"ingress": plain, "extended_ingress": extended, "compressed_ingress": compressed, "errors": errors}
    return {**msgspec.json.decode(msgspec.json.encode(result)), **{key: value for key, value in extra.items() if value}}


def _numbers_of(services: Mapping[str, lithos.Service]) -> dict[str, int]:
    """Return the numbers of the virtual IPs: by service, by `SERVICE#POSITION` and by `SERVICE#SIDE`."""
    numbers = {name: service.number for name, service in services.items()}
    for name, service in services.items():
        numbers |= {f"{name}#{position}": ip.number for position, ip in enumerate(service.instance_ips)}
        numbers |= {f"{name}#{side}": ip.number for side, ip in zip(SIDES, service.release_ips, strict=False)}
    return numbers


def _with_instance_ips(
    services: Mapping[str, lithos.Service], previous: Mapping[str, lithos.Service], taken: Mapping[str, int]
) -> dict[str, lithos.Service]:
    """Return the services with virtual IPs for their instances. `taken` is like the result of `_numbers_of`."""
    found = {}
    for name, service in services.items():
        addresses = [address for backend in service.backends.values() for address in backend.addresses]
        before = [ip.address for ip in previous[name].instance_ips] if name in previous else []
        wanted = {f"{name}#{position}": address for position, address in enumerate(assign_positions(addresses, before))}
        numbers = allocate(wanted, taken, lithos.SERVICE_NUMBERS)
        taken = _first_wins([numbers, taken])
        ips = tuple(InstanceIp(number=number, address=wanted[key]) for key, number in numbers.items())
        found[name] = msgspec.structs.replace(service, instance_ips=ips)
    return found


def _with_release_ips(
    services: Mapping[str, lithos.Service],
    reports: Mapping[str, Mapping[str, Instance] | None],
    taken: Mapping[str, int],
) -> dict[str, lithos.Service]:
    """Return the services with virtual IPs for their releases. `taken` is like the result of `_numbers_of`."""
    numbers = allocate([f"{name}#{side}" for name in services for side in SIDES], taken, lithos.SERVICE_NUMBERS)
    found = {}
    for name, service in services.items():
        own = [numbers[key] for side in SIDES if (key := f"{name}#{side}") in numbers]
        ips = assign_releases(service, own, reports) if len(own) == len(SIDES) else ()
        found[name] = msgspec.structs.replace(service, release_ips=ips)
    return found


def _with_moves(service: _Declared, previous: lithos.Service | None, now: int) -> _Declared:
    """Return the service with the moves of an update that has just ended too, and with both ports of each move."""
    moves = list(service.moved_ports)
    for move in previous.moved_ports if previous else ():
        ended_at = now if move.ended_at is None else move.ended_at
        if move not in service.moved_ports and now - ended_at < MOVED_PORT_MS:
            moves.append(msgspec.structs.replace(move, ended_at=ended_at))
    if not moves:
        return service
    ports = {f"{port}/tcp" for move in moves for port in (move.old, move.new)}
    return msgspec.structs.replace(service, ports=sorted(ports.union(service.ports)), moved_ports=tuple(moves))


def _request_ports(service: _Declared) -> tuple[int, ...]:
    ports = {route.target for route in service.routes if route.is_http}
    for move in service.moved_ports:
        if move.old in ports or move.new in ports:
            ports |= {move.old, move.new}
    return tuple(sorted(ports))


def _allowed_pause(data: Mapping[str, Any], service: str) -> tuple[lithos.Pause | None, bool]:
    """Return the settings of a pause, and whether the service's successor has yet to become available."""
    role, _, daemon = service.partition("/")
    settings = found_at(data, "roles", role, "allowed_pauses", daemon)
    if settings is not None:
        with contextlib.suppress(msgspec.ValidationError):  # a template variable of the same name
            return msgspec.convert(settings, lithos.Pause), found_at(settings, "is_on_trial") is True
    return None, False


def _nodes(
    nodes: Mapping[str, InputNode], parents: Sequence[lithos.ServiceMap], *, has_overlay: bool
) -> dict[str, lithos.ClusterNode]:
    previous = _first_wins(
        {host: node.subnet for host, node in parent.nodes.items() if node.subnet is not None} for parent in parents
    )
    subnets = allocate(sorted(nodes), previous, lithos.SUBNET_NUMBERS) if has_overlay else {}
    return {
        host: lithos.ClusterNode(
            address=routable_ipv4(node.address), dead=node.state == "dead", subnet=subnets.get(host)
        )
        for host, node in nodes.items()
    }


def _declared_services(role: str, sandbox: str, services: object) -> dict[str, _Declared]:
    """Return the services that a role declares.

    Raises ValueError. A `services` of another shape is a template variable of the same name, and is ignored.
    """
    found = {}
    for daemon, service in sorted(services.items()) if isinstance(services, Mapping) else ():
        listen = found_at(service, "listen")
        if not isinstance(listen, list | tuple):
            continue
        routes = declared_routes(f"{role}/{daemon}", service)
        listen, networks = (
            [*listen, *(route.target_port for route in routes)],
            _host_names(service.get("networks") or ()),
        )
        if listen or networks:
            ports = sorted({"{}/{}".format(*lithos.parse_service_port(str(port))) for port in listen})
            name = "/".join(_host_names([role, daemon]))
            aliases = _host_names(service.get("aliases") or ())
            standby = msgspec.convert(service.get("standby_routes") or (), frozenset[str])
            expected = msgspec.convert(service.get("expected_ports") or {}, dict[str, ExpectedPorts])
            moves = msgspec.convert(service.get("moved_ports") or (), tuple[lithos.MovedPort, ...])
            found[name] = _Declared(sandbox, ports, aliases, routes, networks, standby, expected, moves)
    if (count := sum(len(declared.ports) for declared in found.values())) > PORTS_PER_ROLE_MAX:
        raise ValueError(f"{count} `listen` ports; a role may have at most {PORTS_PER_ROLE_MAX}")
    return found


def _host_names(value: object) -> tuple[str, ...]:
    names = msgspec.convert(value, tuple[str, ...])
    for name in names:
        if not re.fullmatch(lithos.HOST_NAME, name):
            raise ValueError(f"{name[:80]!r} is not a host name; use letters, digits, `_`, `.` and `-`")
    return names


def _previous_maps(parents: Sequence[Any]) -> list[lithos.ServiceMap]:
    found = []
    for parent in parents:
        with contextlib.suppress(msgspec.ValidationError):  # it has no service map
            found.append(msgspec.convert(found_at(parent, "network"), lithos.ServiceMap))
    return found


def _first_wins(mappings: Iterable[Mapping[str, T]]) -> dict[str, T]:
    found: dict[str, T] = {}
    for mapping in mappings:
        for name, value in mapping.items():
            found.setdefault(name, value)
    return found


def _placed(data: Mapping[str, Any]) -> dict[str, dict[str, dict[str, range]]]:
    """Return the instances' indexes by service, node and entry, without the idle side of a blue-green update."""
    found: dict[str, dict[str, dict[str, range]]] = defaultdict(lambda: defaultdict(dict))
    for placement in Schedule(data).placements:
        if placement.count > 0 and not placement.is_hidden:
            found[f"{placement.role}/{placement.daemon}"][placement.host][placement.process] = placement.indexes
    return found


def _living_hosts(data: Mapping[str, Any], round_input: RoundInput) -> dict[str, _Host]:
    return {
        host: _Host(
            None if node.report is None else node.report.instances or {},
            node.state != "suspect" and found_at(data, "state", "_cluster", "modes", host, "mode") != "maintenance",
            node.state == "unmanaged",
        )
        for host, node in round_input.nodes.items()
        if node.state != "dead"
    }


def _backends(
    sandbox: str,
    placed: Mapping[str, Mapping[str, range]],
    previous: Mapping[str, lithos.Backend],
    hosts: Mapping[str, _Host],
    now: int,
) -> dict[str, lithos.Backend]:
    """Return the backends of one service.

    A node that is suspect or in maintenance gets traffic only if no other is ready.
    """
    found, fallbacks, has_preferred = {}, [], False
    for name in sorted(placed.keys() | previous.keys()):
        if (host := hosts.get(name)) is None:
            continue
        backend = _backend(sandbox, placed.get(name, {}), previous.get(name, _NO_BACKEND), host, now)
        if backend.entries or backend.draining:
            found[name] = backend
        if backend.ready and host.is_preferred:
            has_preferred = True
        elif backend.ready:
            fallbacks.append(name)
    for name in fallbacks if has_preferred else ():
        found[name] = msgspec.structs.replace(found[name], ready=0, standby=found[name].ready)
    return found


def _backend(
    sandbox: str, placed: Mapping[str, range], previous: lithos.Backend, host: _Host, now: int
) -> lithos.Backend:
    """Return a service's backend on one node.

    A node without a report, as after a leader election, is assumed to be unchanged.
    """
    names, ready, instances = tuple(placed), 0, host.instances
    if instances is None:
        ready = min(previous.ready or previous.standby, sum(map(len, placed.values())))
    else:
        for entry, indexes in placed.items():
            for index in indexes:
                ready += instances.get(f"{sandbox}/{entry}.{index}", _NOT_REPORTED).state == "ready"
    if names == previous.entries and ready == previous.ready and not previous.draining and not previous.standby:
        return previous
    draining = {
        entry: since
        for entry, since in (dict.fromkeys(previous.entries, now) | previous.draining).items()
        if entry not in placed and _may_still_run(f"{sandbox}/{entry}", host, now - since)
    }
    return lithos.Backend(entries=names, ready=min(ready, lithos.READY_MAX), draining=draining)


def _may_still_run(entry: str, host: _Host, removed_ms: int) -> bool:
    """Return whether a removed entry counts as draining. One that is seen to stop does so until it has exited."""
    is_recent = host.is_unmanaged or removed_ms < DRAINING_MS
    if host.instances is None:
        return is_recent
    own = (instance for name, instance in host.instances.items() if name.rpartition(".")[0] == entry)
    return any(is_recent or instance.state == "stopping" for instance in own)


def _with_addresses(
    backend: lithos.Backend, sandbox: str, placed: Mapping[str, range], previous: lithos.Backend | None, host: _Host
) -> lithos.Backend:
    """Add the instances' addresses on the overlay network; the previous ones if the node has not reported."""
    if host.instances is None:
        known = previous or _NO_BACKEND
        ready, draining, starting = known.ready_addresses, known.draining_addresses, known.starting_addresses
    else:
        current = [f"{sandbox}/{entry}.{index}" for entry, indexes in placed.items() for index in indexes]
        entries = {f"{sandbox}/{entry}" for entry in backend.draining}
        removed = [name for name in host.instances if name.rpartition(".")[0] in entries] if entries else []
        ready = _addresses(host.instances, current, ("ready",))
        draining = _addresses(host.instances, removed, ("ready", "stopping"))
        starting = _addresses(host.instances, current, ("starting", "unhealthy"))
    return msgspec.structs.replace(
        backend, ready_addresses=ready, draining_addresses=draining, starting_addresses=starting
    )


def _listens(
    sandbox: str,
    backends: Mapping[str, lithos.Backend],
    placed: Mapping[str, Mapping[str, range]],
    hosts: Mapping[str, _Host],
    previous: lithos.Service | None,
) -> bool:
    """Return whether an instance has a listening port. The first of each entry stands for all."""
    for name, backend in backends.items():
        if (instances := hosts[name].instances if name in hosts else None) is None:
            if previous is not None and previous.listens:
                return True
            continue
        starts = {entry: indexes.start for entry, indexes in placed.get(name, {}).items()}
        firsts = (f"{sandbox}/{entry}.{starts.get(entry, 0)}" for entry in (*backend.entries, *backend.draining))
        if any(instances.get(first, _NOT_REPORTED).listening for first in firsts):
            return True
    return False


def _was_never_ready(backends: Mapping[str, lithos.Backend], previous: lithos.Service | None) -> bool:
    """Return whether no instance of the service has been ready yet.

    A service in a map stored by 1.0.0 or earlier counts as having been ready.
    """
    was_ready = previous is not None and not previous.never_ready
    return not was_ready and not any(backend.ready for backend in backends.values())


def _addresses(instances: Mapping[str, Instance], names: Iterable[str], states: tuple[str, ...]) -> tuple[str, ...]:
    reported = (instances[name] for name in names if name in instances)
    addresses = (routable_ipv4(instance.overlay_address) for instance in reported if instance.state in states)
    return tuple(sorted(filter(None, addresses)))
