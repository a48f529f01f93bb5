"""services.json: the service map, which says on which nodes each service of the cluster runs.

The orchestrator writes it and lithos turns it into nftables rules and /etc/hosts entries. The writer is less privileged
than lithos, so every value is constrained here: the map cannot name an arbitrary virtual IP or claim an arbitrary port.
"""

from __future__ import annotations

import re
from typing import Annotated, Final, Literal

import msgspec

from manor.model.data_observation import DataRequest
from manor.model.names import PLAIN_NAME
from manor.model.network.expected_ports import ExpectedPorts
from manor.model.volumes.stores import Succession

SERVICE_NUMBERS: Final = range(1, 65_535)  # offsets into `service-addresses`, a /16
NODE_PORTS: Final = range(61_001, 65_536)  # above Linux's ephemeral ports and those of mosh
SUBNET_NUMBERS: Final = range(1_024)  # offsets into `overlay-addresses`, a /13
SUBNET_PREFIX: Final = 23
READY_MAX: Final = 1_000  # instances of one service on one node that count for load balancing
MAX_WAIT_S_MAX: Final = 300
HOST_NAME: Final = r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,252}"

_OCTET: Final = "(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])"
_Address = Annotated[str, msgspec.Meta(pattern=rf"\A({_OCTET}\.){{3}}{_OCTET}\Z")]
_HostName = Annotated[str, msgspec.Meta(pattern=rf"\A{HOST_NAME}\Z")]
_ServiceName = Annotated[str, msgspec.Meta(pattern=rf"\A{HOST_NAME}/{HOST_NAME}\Z")]
_SandboxName = Annotated[str, msgspec.Meta(pattern=rf"\A{PLAIN_NAME.pattern}\Z")]
_Port = Annotated[int, msgspec.Meta(ge=1, le=65_535)]
_Number = Annotated[int, msgspec.Meta(ge=SERVICE_NUMBERS.start, lt=SERVICE_NUMBERS.stop)]
_NodePort = Annotated[int, msgspec.Meta(ge=NODE_PORTS.start, lt=NODE_PORTS.stop)]


def parse_service_port(text: str) -> tuple[int, str]:
    """Parse `5432` or `53/udp` into port and protocol. Raises ValueError."""
    match = re.fullmatch("([1-9][0-9]{0,4})(?:/(tcp|udp))?", text)
    if match is None or int(match[1]) > 65_535:
        raise ValueError(f"`{text[:40]}` is not a port; write one from 1 to 65535, such as `5432` or `53/udp`")
    return int(match[1]), match[2] or "tcp"


def container_name(service: str, number: int) -> str:
    """Return Docker Compose's name for an instance of `ROLE/DAEMON`, counted from 1."""
    return f"{service.replace('/', '-')}-{number}"


class ClusterNode(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A cluster member. Without an IPv4 address its services are reachable only on the node itself.

    Attributes:
        subnet: the number of its subnet in the overlay network.
        silent: the node that has this map takes it for dead, whatever the leader last said.
    """

    address: _Address | None = None
    dead: bool = False
    subnet: Annotated[int, msgspec.Meta(ge=SUBNET_NUMBERS.start, lt=SUBNET_NUMBERS.stop)] | None = None
    silent: bool = False


class Backend(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The instances of one service on one node.

    Attributes:
        entries: names in the sandbox's processes file.
        ready: the node's load balancing weight.
        standby: the weight that it would have if it were not suspect or in maintenance.
        draining: entries that are being removed but may still serve -> since when, in ms since 1970.
        ready_addresses, draining_addresses, starting_addresses: of the instances on the overlay network.
        names: the DNS names of single instances -> the address, once there is one.
    """

    entries: tuple[str, ...] = ()
    ready: Annotated[int, msgspec.Meta(ge=0, le=READY_MAX)] = 0
    standby: Annotated[int, msgspec.Meta(ge=0, le=READY_MAX)] = 0
    draining: dict[str, int] = {}
    ready_addresses: tuple[_Address, ...] = ()
    draining_addresses: tuple[_Address, ...] = ()
    starting_addresses: tuple[_Address, ...] = ()
    names: dict[str, _Address | None] = {}

    @property
    def addresses(self) -> tuple[str, ...]:
        return (*self.ready_addresses, *self.draining_addresses, *self.starting_addresses)


class Pause(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A planned gap between a service's instances, during which new TCP connections wait.

    Attributes:
        clients: the services that depend on it. It keeps serving while they drain.
        has_stopped: the old instances have exited.
        since: when it began, and then when they exited; in ms since 1970, by the leader's clock.
    """

    max_wait_s: Annotated[int, msgspec.Meta(ge=1, le=MAX_WAIT_S_MAX)]
    clients: tuple[str, ...] = ()
    has_stopped: bool = False
    since: int = 0


class MovedPort(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A TCP port that an update replaces. An instance that listens on only one of the two gets the traffic of both.

    Attributes:
        ended_at: when the update ended; in ms since 1970, by the leader's clock.
    """

    old: _Port
    new: _Port
    ended_at: int | None = None


class InstanceIp(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A virtual IP that leads to one instance while that gets new connections, and otherwise refuses them.

    Attributes:
        address: of the instance, on the overlay network; None while the virtual IP is free.
    """

    number: _Number
    address: _Address | None = None


class ReleaseIp(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A virtual IP that leads to one of two releases while both run, and otherwise refuses connections.

    Attributes:
        entry: that of the release's instances; None while the virtual IP is free.
        addresses: of those that are ready or draining, on the overlay network.
    """

    number: _Number
    entry: str | None = None
    addresses: tuple[_Address, ...] = ()


class Service(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A daemon that is reachable by name.

    Attributes:
        number: the offset of its virtual IP.
        ports: `5432/tcp` -> the node port on which every node accepts that traffic from other nodes.
        backends: by node name.
        networks: if there are any, all its ports are reachable, from the containers in these networks.
        listens: an instance has a listening TCP port, so new ones are expected to open one too.
        request_ports: those that the ingress sends HTTP requests to.
        expected_ports: during an update, the entry of the new instances -> where they must listen to be ready.
        never_ready: no instance has ever been ready, so starting ones get all traffic. They may show a setup page.
        pause_failed: its last pause ended without a ready instance, and it has had none since.
        instance_ips: for sticky sessions, whose cookie is a position in this list.
        release_ips: for the ingress, which repeats a GET on the other release if one responds with 404.
    """

    sandbox: _SandboxName
    number: _Number
    ports: dict[str, _NodePort]
    aliases: tuple[_HostName, ...] = ()
    backends: dict[str, Backend] = {}
    networks: tuple[_HostName, ...] = ()
    listens: bool = False
    request_ports: tuple[int, ...] = ()
    never_ready: bool = False
    expected_ports: dict[str, ExpectedPorts] = {}
    pause: Pause | None = None
    pause_failed: bool = False
    moved_ports: tuple[MovedPort, ...] = ()
    instance_ips: tuple[InstanceIp, ...] = ()
    release_ips: tuple[ReleaseIp, ...] = ()

    def __post_init__(self) -> None:
        for port in self.ports:
            parse_service_port(port)


class ServiceMap(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The whole file.

    Attributes:
        node: this machine's name among `nodes`.
        networks: sandbox -> the shared networks it asks to join.
        services: by `ROLE/DAEMON`.
        tunnel_port: the node port that carries the overlay network.
        generation: grows when an instance is taken out of use.
        confirmed_generation: every living node has applied this one or a later one.
        upcoming_images: sandbox -> the images that its services are about to be restarted with.
        successions: by `SANDBOX/DAEMON`, for databases that are being replaced.
        data_requests: by sandbox, for the projects whose data is being observed.
        quiet: the sandboxes whose containers may connect only to each other -> the nodes that may not know it yet.
    """

    version: Literal[1]
    node: str = ""
    nodes: dict[str, ClusterNode] = {}
    networks: dict[_SandboxName, tuple[_HostName, ...]] = {}
    services: dict[_ServiceName, Service] = {}
    tunnel_port: _NodePort | None = None
    generation: int = 0
    confirmed_generation: int = 0
    upcoming_images: dict[_SandboxName, tuple[str, ...]] = {}
    successions: dict[str, Succession] = {}
    data_requests: dict[_SandboxName, DataRequest] = {}
    quiet: dict[_SandboxName, tuple[str, ...]] = {}

    def __post_init__(self) -> None:
        subnets = [node.subnet for node in self.nodes.values() if node.subnet is not None]
        if len(set(subnets)) < len(subnets):
            raise ValueError("two nodes have the same `subnet`; give each its own")
        owners = {f"node port {self.tunnel_port}": "tunnel_port"}
        for name, service in self.services.items():
            ips: list[Service | InstanceIp | ReleaseIp] = [service, *service.instance_ips, *service.release_ips]
            numbers = [f"number {ip.number}" for ip in ips]
            for claim in (*numbers, *(f"node port {port}" for port in service.ports.values())):
                if claim in owners:
                    raise ValueError(f"`{owners[claim]}` and `{name}` both have {claim}; give each its own")
                owners[claim] = name
