"""Reach verwalter from a program that runs as root on a node, also if it has TLS or another port."""

from __future__ import annotations

import socket
import ssl
from functools import cache, partial
from typing import Final

from msgspec.structs import replace

from manor.config.ports import with_port
from manor.data.backup.node import Node
from manor.host.volumes.presence import OWN_VOLUMES_FILE, AgentAddress, read_own_volumes
from manor.http.client import CONNECT_WITHIN_S, Client
from manor.http.trust.requests import Signer, sign_as_this_machine

_RESPONDS_WITHIN_S: Final = 5.0


def own_agent(node: Node) -> Client:
    """Return a client of this node's verwalter. Raises OSError."""
    address = read_own_volumes(node.schedule_file.with_name(OWN_VOLUMES_FILE)).agent
    return replace(agent_at(address, sign_as_this_machine()), answer_within_s=_RESPONDS_WITHIN_S)


def agent_at(address: AgentAddress, signer: Signer | None, other_node: str | None = None) -> Client:
    """Return a client of the verwalter at the address `other_node`, or else of this node's."""
    url = other_node or (address.host and with_port(address.host, address.port))
    if not url:
        return Client("127.0.0.1", signer=signer, default_port=address.port)
    dial = partial(_dial_tls, address.ca) if address.tls else None
    return Client(url, signer=signer, default_port=address.port, dial=dial)


def _dial_tls(ca: str | None, host: str, port: int) -> socket.socket:
    with socket.create_connection((host, port), CONNECT_WITHIN_S) as connection:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return _tls_context(ca).wrap_socket(connection)


@cache
def _tls_context(ca: str | None) -> ssl.SSLContext:
    """Return a TLS context that checks the issuer but not the name, as verwalter does for its peers."""
    context = ssl.create_default_context(cafile=ca)
    context.check_hostname = False
    return context
