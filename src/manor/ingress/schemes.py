"""Find the services that speak HTTPS, for routes without a `scheme`.

A port's number does not tell, so the ingress tests it: when it first listens, and once in each later release if it
has spoken TLS before, or fails a request as a TLS server would. A plain server logs a handshake as a bad request,
so a port that is not known for TLS gets one only if it fails a plain request.
"""

from __future__ import annotations

import contextlib
import socket
import threading
import time
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from manor.host.kernel.files import write_whole
from manor.ingress.plan import IngressPlan
from manor.model.ingress.log_lines import LoggedRequest
from manor.model.ingress.routes import Route

if TYPE_CHECKING:
    import ssl

_FILE: Final = "tls-ports.json"  # for the runner's successor
_MISMATCH_STATUSES: Final = (b"400", b"502")
_TLS_RECORDS: Final = (b"\x15", b"\x16")  # an alert, or a handshake
_TIMEOUT_S: Final = 5.0
_FIRST_RESPONSE_TIMEOUT_S: Final = 60.0  # a server may listen long before its workers have started
_CLOSED_RETRY_S: Final = 1.0
_BACKOFF_MAX_S: Final = 60.0

_Target = tuple[str, int]  # a service and its port


class _Port(msgspec.Struct):
    """What is known about a port in one release."""

    version: str
    address: tuple[str, int]
    host: str
    is_tls: bool
    is_new: bool  # no test has had a result, in this release or an earlier one
    has_failed: bool = False
    test_at: float = 0.0
    backoff_s: float = 0.5

    @property
    def needs_test(self) -> bool:
        return self.is_new or self.has_failed or self.is_tls

    def test(self) -> None:
        """Learn the port's protocol, or set the time of the next attempt. Blocks."""
        try:
            response = None if self.is_tls else _send_plain_request(self.address, self.host)
            if response is None:
                response = _offer_handshake(self.address)
        except OSError:
            self.test_at = time.monotonic() + _CLOSED_RETRY_S
            return
        if response not in _TLS_RECORDS:  # a TLS port stays undecided until the plan has its scheme
            self.is_new = False
        if response:
            self.is_tls = response in _TLS_RECORDS
        else:
            self.test_at = time.monotonic() + self.backoff_s
            self.backoff_s = min(2 * self.backoff_s, _BACKOFF_MAX_S)


class SchemeDetector:
    """Any thread may call `record`; one calls the other methods."""

    def __init__(self, directory: Path) -> None:
        self._file = directory / _FILE
        self._ports: dict[str, dict[int, _Port]] = {}
        self._tls: set[_Target] = set()
        self.undecided: list[str] = []  # the services that may need HTTPS, which the last completed plan lacks
        with contextlib.suppress(OSError, msgspec.MsgspecError):
            self._tls = msgspec.json.decode(self._file.read_bytes(), type=set[_Target])

    def complete(self, plan: IngressPlan) -> IngressPlan:
        """Watch this plan's ports from now on, and return it with the schemes that are known."""
        ports: dict[str, dict[int, _Port]] = {}
        routes = []
        for route in plan.routes:
            if _needs_scheme(route):
                is_tls = (route.service, route.target) in self._tls
                version = plan.versions.get(route.service, "")
                address = plan.addresses[route.service], route.target
                port = self._ports.get(route.service, {}).get(route.target)
                if port is None or (port.version, port.address) != (version, address):
                    host = (route.domain or "localhost").replace("*", "www")
                    port = _Port(version, address, host, is_tls, is_new=not is_tls and (port is None or port.is_new))
                ports.setdefault(route.service, {})[route.target] = port
                route = replace(route, scheme="https" if is_tls else None)
            routes.append(route)
        self._ports = ports
        self.undecided = self._find_undecided()
        return replace(plan, routes=routes)

    def record(self, request: LoggedRequest) -> None:
        for port in self._ports.get(request.service, {}).values():
            port.has_failed |= request.status in _MISMATCH_STATUSES

    def poll(self) -> bool:
        """Start the tests that are due. Returns whether a scheme has changed, or has become known."""
        ports = {(service, number): port for service, own in self._ports.items() for number, port in own.items()}
        for port in ports.values():
            if port.needs_test and time.monotonic() >= port.test_at:
                port.test_at = float("inf")
                try:
                    threading.Thread(target=port.test, daemon=True).start()
                except RuntimeError:  # the node is out of threads
                    port.test_at = 0.0
        tls = {target for target, port in ports.items() if port.is_tls}
        if tls == self._tls:
            return self._find_undecided() != self.undecided
        self._tls = tls
        with contextlib.suppress(OSError):
            write_whole(self._file, msgspec.json.encode(tls))
        return True

    def _find_undecided(self) -> list[str]:
        return [
            service
            for service, ports in self._ports.items()
            for number, port in ports.items()
            if port.is_new and (service, number) not in self._tls
        ]


def upstream_context() -> ssl.SSLContext:
    """Return the TLS settings for a connection to a container, whose certificate is usually self-signed."""
    import ssl  # an ingress without TLS does not need its memory

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def _needs_scheme(route: Route) -> bool:
    return route.is_http and route.scheme is None and not (route.options and route.options.redirect)


def _send_plain_request(address: tuple[str, int], host: str) -> bytes | None:
    """Return the response's first byte, if one comes in time. Raises OSError if nothing listens.

    Returns None for what a TLS server does at once: a 400, no HTTP at all, or a closed connection.
    """
    request = f"HEAD / HTTP/1.1\r\nHost: {host}\r\nUser-Agent: manor-probe\r\nConnection: close\r\n\r\n"
    with socket.create_connection(address, _TIMEOUT_S) as connection:
        try:
            connection.settimeout(_FIRST_RESPONSE_TIMEOUT_S)
            connection.sendall(request.encode())
            response = connection.recv(2**16)
        except TimeoutError:
            return b""
        except OSError:
            return None
    return response[:1] if response.startswith(b"HTTP/") and response.split()[1:2] != [b"400"] else None


def _offer_handshake(address: tuple[str, int]) -> bytes:
    """Send a ClientHello, and return the response's first byte, if any. Raises OSError if nothing listens."""
    import ssl

    with socket.create_connection(address, _TIMEOUT_S) as connection, contextlib.suppress(OSError):
        hello = ssl.MemoryBIO()
        with contextlib.suppress(ssl.SSLWantReadError):
            upstream_context().wrap_bio(ssl.MemoryBIO(), hello).do_handshake()
        connection.sendall(hello.read())
        return connection.recv(2**16)[:1]
    return b""
