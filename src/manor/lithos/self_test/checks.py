"""The checks that run against the built-in container. Each yields what did not pass."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final, NamedTuple

from manor.host.kernel import namespaces, netlink
from manor.host.kernel.files import closing_fd
from manor.host.lithos_files.master_config import MasterConfig
from manor.lithos.network import dns
from manor.lithos.network.dns_resolver import UPSTREAM_TIMEOUT_S
from manor.lithos.network.peer_checks import NODE_PORTS_NEEDED
from manor.lithos.network.routing import virtual_ip
from manor.lithos.self_test import guest
from manor.lithos.self_test.container import BuiltInContainer
from manor.lithos.self_test.protocol import DECLARED_PORT, UNDECLARED_PORT, Check, CheckResult, Outcome
from manor.model.network.service_map import Service, ServiceMap

OUTSIDE_NAME: Final = "example.com"
NAME_SERVER_PATIENCE_S: Final = 2.0
STREAM_BYTES: Final = 32_768  # many full segments, yet less than a socket's buffers
DATAGRAM_BYTES: Final = 1_472  # fills a container's MTU
CLIENT_LINK: Final = "manor-test"
CLIENT_GATEWAY: Final = "198.19.255.253"  # RFC 2544 reserves these for tests
CLIENT_ADDRESS: Final = "198.19.255.254"


class _Traffic(NamedTuple):
    protocol: str
    size: int
    outcome: Outcome  # if it is lost


# Only the first that fails on a path is reported. Few programs send datagrams that need fragments.
_TRAFFIC: Final = (
    _Traffic("tcp", 1, Outcome.FAILED),
    _Traffic("udp", 1, Outcome.FAILED),
    _Traffic("tcp", STREAM_BYTES, Outcome.FAILED),
    _Traffic("udp", DATAGRAM_BYTES, Outcome.WARNING),
)
_PORTS: Final = {Check.DECLARED_PORT: DECLARED_PORT, Check.UNDECLARED_PORT: UNDECLARED_PORT}


def check_volume(container: BuiltInContainer) -> Iterator[CheckResult]:
    text = os.urandom(16).hex()
    (error,) = container.run((guest.write_volume, [text]))
    if error is None and (container.volume / guest.FILE).read_text() != text:
        error = "the node reads other data than was written"
    if error is not None:
        yield CheckResult(Check.VOLUME, Outcome.FAILED, f"a container cannot write to {container.volume}: {error}")


def check_service_name(
    container: BuiltInContainer, name: str, address: str, patience_s: float
) -> Iterator[CheckResult]:
    (error,) = container.run((guest.resolve, [dns.ADDRESS, name, address, patience_s]))
    if error is not None:
        text = f"a container cannot resolve a service's name at {dns.ADDRESS}: {error}"
        yield CheckResult(Check.NAMES, Outcome.FAILED, text)


def check_outside_names(container: BuiltInContainer, resolv_conf: Path, patience_s: float) -> Iterator[CheckResult]:
    """Check that the container resolves outside names.

    A node that resolves none itself gets a warning, because a cluster works without the internet.
    """
    servers = re.findall(r"(?m)^nameserver\s+(\S+)", resolv_conf.read_text("latin-1")) if resolv_conf.exists() else []
    if not servers:
        text = f"{resolv_conf} has no name server, so containers may not resolve internet domains; add one if they must"
        yield CheckResult(Check.NAMES, Outcome.SKIPPED, text)
        return
    with ThreadPoolExecutor(len(servers)) as pool:
        errors = list(
            pool.map(lambda server: guest.resolve(server, OUTSIDE_NAME, None, NAME_SERVER_PATIENCE_S), servers)
        )
    if all(errors):
        observed = "; ".join(f"{server}: {error}" for server, error in zip(servers, errors, strict=True))
        text = f"the node cannot resolve {OUTSIDE_NAME} ({observed}); containers use the servers in its {resolv_conf}"
        yield CheckResult(Check.NAMES, Outcome.WARNING, text)
        return
    patience_s += UPSTREAM_TIMEOUT_S * len(servers)  # the resolver tries one after another
    if error := container.run((guest.resolve, [dns.ADDRESS, OUTSIDE_NAME, None, 2 * patience_s]))[0]:
        text = f"the node resolves {OUTSIDE_NAME} at {servers[errors.index(None)]}, but a container does not: {error}"
        yield CheckResult(Check.NAMES, Outcome.FAILED, text)


def check_peers(
    container: BuiltInContainer, config: MasterConfig, services: ServiceMap, patience_s: float
) -> Iterator[CheckResult]:
    """Connect to the virtual IP of each service of the test. That of its own passes the node's forwarding too."""
    calls = {
        (name, check, traffic): (
            guest.echo,
            [traffic.protocol, _destination(config, service, check, traffic), port, traffic.size, patience_s],
        )
        for name, service in services.services.items()
        for check, port in _PORTS.items()
        for traffic in _TRAFFIC
    }
    reported = set()
    for (name, check, traffic), error in zip(calls, container.run(*calls.values()), strict=True):
        if error is not None and (name, check) not in reported:
            reported.add((name, check))
            service = services.services[name]
            (peer,) = service.backends
            yield CheckResult(check, traffic.outcome, _describe(services, service, check, traffic, error), peer)


def _destination(config: MasterConfig, service: Service, check: Check, traffic: _Traffic) -> str:
    """Return the address to probe: the virtual IP, or the instance's own for packets that fill the tunnel.

    If the container learned the tunnel's MTU for a virtual IP, it would shrink the declared port's packets too.
    """
    (backend,) = service.backends.values()
    fills_tunnel = check is Check.UNDECLARED_PORT and traffic.size > 1
    return backend.ready_addresses[0] if fills_tunnel else virtual_ip(config, service)


def _describe(services: ServiceMap, service: Service, check: Check, traffic: _Traffic, error: str) -> str:
    ((peer, backend),) = service.backends.items()
    protocol = traffic.protocol.upper()
    if peer == services.node:
        path = f"{protocol} forwarded to {backend.ready_addresses[0]}"
        return f"a container cannot reach {check}s on its own node ({path}): {error}; run `manor doctor` there"
    ends = f"from {services.nodes[services.node].address} to {services.nodes[peer].address}"
    if check is Check.DECLARED_PORT:
        path = f"{protocol} {ends}:{service.ports[f'{DECLARED_PORT}/{traffic.protocol}']}"
    else:
        path = f"VXLAN, UDP {ends}:{services.tunnel_port}"
    if traffic.size == 1:
        return f"a container cannot reach {check}s on {peer} ({path}): {error}; {NODE_PORTS_NEEDED}"
    observed = f"small packets reach {check}s on {peer} ({path}), but full-size {protocol} packets do not: {error}"
    return f"{observed}; compare the interfaces' MTU with the network's"


def check_ingress_path(address: str, patience_s: float) -> Iterator[CheckResult]:
    """Connect from the node to a virtual IP, as the ingress does."""
    if error := guest.echo("tcp", address, DECLARED_PORT, STREAM_BYTES, patience_s):
        text = f"the node cannot reach its container at {address}:{DECLARED_PORT}, as the ingress must: {error}"
        yield CheckResult(Check.PUBLISHED_PORT, Outcome.FAILED, text)


def check_direct_port(port: int, patience_s: float) -> Iterator[CheckResult]:
    """Connect from a namespace that the node takes for an outside client. Rules may treat real clients differently."""
    with closing_fd(namespaces.new_network_namespace()) as client:
        netlink.create_routed_veth(CLIENT_LINK, "eth0", client, CLIENT_ADDRESS, CLIENT_GATEWAY, 0)
        error = namespaces.in_network_namespace(
            client, lambda: guest.echo("tcp", CLIENT_GATEWAY, port, STREAM_BYTES, patience_s)
        )
        netlink.delete_link(CLIENT_LINK)
    if error is not None:
        text = f"a test client at {CLIENT_ADDRESS} cannot reach the published port {CLIENT_GATEWAY}:{port}: {error}"
        yield CheckResult(Check.PUBLISHED_PORT, Outcome.WARNING, text)
