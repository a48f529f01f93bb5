"""The addresses and ports on which nginx listens for a plan, and whether their sockets are free or open."""

from __future__ import annotations

import re
import socket
from collections.abc import Collection
from typing import NamedTuple

from manor.host.kernel.tcp_sockets import read_listening_ports
from manor.host.lithos_files.ingress_ports import IngressPort
from manor.ingress.plan import IngressPlan
from manor.model.ingress.front_proxy import FrontProxy
from manor.model.ingress.routes import HTTP_PORTS, Route


class Listener(NamedTuple):
    address: str
    port: int
    udp: bool = False

    @property
    def protocol(self) -> str:
        return "udp" if self.udp else "tcp"

    def __str__(self) -> str:
        return f"{'[::]' if self.address == '::' else self.address}:{self.port}{' udp' * self.udp}"


def web_listeners(port: int, front_proxy: FrontProxy | None) -> list[Listener]:
    """Return where the connections for port 80 or 443 arrive."""
    if front_proxy is None:
        return [Listener("0.0.0.0", port), Listener("::", port)]
    return [Listener(front_proxy.address, front_proxy.port_for(port))]


def listeners_of(route: Route, front_proxy: FrontProxy | None) -> dict[Listener, int]:
    """Return a route's listeners, each with the port that clients know."""
    if route.is_web:
        ports = HTTP_PORTS if route.domain else (route.port,)
        return {listener: port for port in ports for listener in web_listeners(port, front_proxy)}
    addresses = ["127.0.0.1"] if route.loopback else ["0.0.0.0", "::"]
    return {Listener(address, route.port, route.udp): route.port for address in addresses}


def public_ports(plan: IngressPlan, available: Collection[Listener]) -> list[IngressPort]:
    """Return the ports that nginx holds on all addresses, for lithos to open in the firewall."""
    ports = (
        IngressPort(
            service=route.service,
            protocol="udp" if route.udp else "tcp",
            port=listener.port,
            target=None if _needs_nginx(plan, route) else route.target,
            host_mode=route.host_mode,
        )
        for route in plan.routes
        for listener in listeners_of(route, plan.front_proxy)
        if listener.address == "0.0.0.0" and listener in available
    )
    return list(dict.fromkeys(ports))


def _needs_nginx(plan: IngressPlan, route: Route) -> bool:
    """Return whether nginx must read a route's connections. In host mode, it leaves port 80 alone where it can."""
    if route.is_tls:
        return plan.has_domains
    if not (route.is_http and route.host_mode):
        return route.is_http
    return plan.has_domains or plan.proxies.proxy_protocol or route.service in plan.services_in_maintenance


def listeners_in(config: str) -> set[Listener]:
    listens = re.findall(r"listen \[?([0-9.]+|::)\]?:([0-9]+)( udp)?", config)
    return {Listener(address, int(port), bool(udp)) for address, port, udp in listens}


def find_not_open(listeners: set[Listener]) -> set[Listener]:
    """Return the IPv4 listeners without a socket. Binding to find out could take the port from nginx."""
    open_ports = {(port.protocol, port.number) for port in read_listening_ports() if not port.is_ipv6}
    return {
        listener
        for listener in listeners
        if listener.address != "::" and (listener.protocol, listener.port) not in open_ports
    }


def is_supported(listener: Listener) -> bool:
    """Return False for an IPv6 address on a node without IPv6."""
    return listener.address != "::" or find_bind_error(Listener("::", 0)) is None


def find_bind_error(listener: Listener) -> str | None:
    """Return why nginx could not listen there."""
    family = socket.AF_INET6 if listener.address == "::" else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM if listener.udp else socket.SOCK_STREAM) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, not listener.udp)
            if family == socket.AF_INET6:
                probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            probe.bind((listener.address, listener.port))
    except OSError as error:
        return str(error.strerror)
    return None
