"""`lithos_cmd --self-test`: serve one test on the standard streams, and then remove all that it made."""

from __future__ import annotations

import contextlib
import itertools
import os
import signal
import socket
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from manor.config.polling import polls
from manor.host.container.launch import LaunchFailed
from manor.host.kernel import process
from manor.host.kernel.files import locked_transient_directory, remove_tree
from manor.host.kernel.watchdog import undoing
from manor.host.lithos_files.ingress_ports import IngressPort
from manor.host.lithos_files.state import RecordStore, read_status
from manor.lithos.errors import Fatal, StartRefused
from manor.lithos.instance.host import Host
from manor.lithos.network import links
from manor.lithos.network.router import Router
from manor.lithos.network.routing import virtual_ip
from manor.lithos.network.temporary_services import LIFETIME_S, TemporaryServices
from manor.lithos.self_test import checks, guest
from manor.lithos.self_test.container import BuiltInContainer, GuestExited, choose_sandbox
from manor.lithos.self_test.protocol import (
    DECLARED_PORT,
    UNDECLARED_PORT,
    Check,
    CheckResult,
    Describe,
    Outcome,
    Probe,
    Request,
    Result,
    Start,
    View,
)
from manor.model.network.service_map import NODE_PORTS, ServiceMap

# This patience applies to an idle machine.
PATIENCE_S: Final = 2.0
PATIENCE_MAX_S: Final = 30.0
POLL_S: Final = 0.1
LOCKED_WITHIN_S: Final = 90
_NO_REQUEST: Final = "the client has sent no request"


def serve(host: Host) -> None:
    """Serve the requests of one self-test, then clean up.

    The lock is taken at the first request, so that a client can lock its nodes in a fixed order.
    """
    os.umask(0o022)
    _limit(LIFETIME_S, _NO_REQUEST)
    session = _Session(host)
    if not (first := sys.stdin.buffer.readline()):
        return
    _limit(LOCKED_WITHIN_S, "another self-test still runs on this node; try again when it has ended")
    with locked_transient_directory(host.places.self_test) as is_still_ours:

        def finish() -> None:
            signal.alarm(0)
            # The watchdog calls this function a second time.
            if is_still_ours():
                session.clean_up()
                remove_tree(host.places.self_test)

        # A power loss may have left the remains of an earlier self-test.
        session.clean_up()
        with undoing(finish):
            process.set_child_subreaper()
            for line in itertools.chain([first], sys.stdin.buffer):
                _limit(LIFETIME_S, "a check hangs")
                response = session.respond(msgspec.json.decode(line, type=Request))
                print(msgspec.json.encode(response).decode(), flush=True)
                # The limit is long, because the client may be waiting for other nodes.
                _limit(LOCKED_WITHIN_S + 10 * _patience_s(), _NO_REQUEST)


def _limit(within_s: float, cause: str) -> None:
    """Raise Fatal in the main thread after that time, unless this is called again."""

    def expire(*_: object) -> None:
        raise Fatal(f"gave up after {within_s:.0f} s: {cause}")

    signal.signal(signal.SIGALRM, expire)
    signal.alarm(round(within_s))


def _patience_s() -> float:
    load = os.getloadavg()[0] / len(os.sched_getaffinity(0))
    return min(PATIENCE_MAX_S, PATIENCE_S * max(1.0, load))


class _Session:
    _temporary: TemporaryServices

    def __init__(self, host: Host) -> None:
        self._host = host
        self._sandbox = choose_sandbox(host)
        self._container = BuiltInContainer(host, self._sandbox)
        self._router = Router(host.config, host.places)
        self._published = socket.socket()

    def clean_up(self) -> None:
        try:
            self._container.remove()
        finally:
            self._router.remove_temporary()

    def respond(self, request: Request) -> View | Result:
        if isinstance(request, Describe):
            return self._describe(request)
        try:
            return self._start(request) if isinstance(request, Start) else Result(list(self._probe(request)))
        except (StartRefused, LaunchFailed, GuestExited, OSError) as error:
            return Result([CheckResult(Check.CONTAINER, Outcome.FAILED, f"cannot run a container: {error}")])

    def _describe(self, request: Describe) -> View:
        if self._sandbox.network != "routed":
            return View(no_network="it has no default sandbox with `network: routed`")
        if (services := self._router.cluster_map()) is None:
            if any(record.link_group for record in RecordStore(self._host.places.records).read_all()[0]):
                return View(no_network="a first service would restrict what its running containers can reach")
            return View(patience_s=_patience_s())
        ports = [port for service in services.services.values() for port in service.ports.values()]
        if len(ports) + 2 * len(request.nodes) >= len(NODE_PORTS):
            return View(no_network="too few node ports are free")
        return View(
            nodes={name: node for name, node in services.nodes.items() if name in request.nodes},
            tunnel_port=services.tunnel_port,
            numbers=[service.number for service in services.services.values()],
            ports=ports,
            patience_s=_patience_s(),
        )

    def _start(self, request: Start) -> Result:
        _adopt_apparmor_profile(self._supervisor_pid())
        if (services := request.services) is not None:
            self._temporary = TemporaryServices(services, self._publish(services), links.forwarding_settings())
            self._router.add_temporary(self._temporary)
        address = self._container.start(routed=services is not None)
        findings = list(checks.check_volume(self._container))
        if services is not None:
            for error in self._container.run((guest.listen, [DECLARED_PORT]), (guest.listen, [UNDECLARED_PORT])):
                if error is not None:
                    raise StartRefused(f"it cannot open a port: {error}")
            self._router.reconcile()
        return Result(findings, address)

    def _supervisor_pid(self) -> int:
        # It may be restarting.
        for _ in polls(2 * _patience_s(), POLL_S):
            status = read_status(self._host.places.status_file)
            if status is not None and os.path.exists(f"/proc/{status.master}"):
                return status.master
        raise StartRefused("lithos_tree is not running; see `systemctl status lithos`")

    def _publish(self, services: ServiceMap) -> list[IngressPort]:
        """Hold the highest free port that the sandbox allows, as the ingress would."""
        for span in reversed(self._sandbox.allow_published_ports if self._sandbox.direct_ports else ()):
            for port in range(span.high, max(span.low, socket.IPPORT_RESERVED) - 1, -1):
                with contextlib.suppress(OSError):
                    self._published.bind(("", port))
                    return [
                        IngressPort(service=_own_service(services), protocol="tcp", port=port, target=DECLARED_PORT)
                    ]
        return []

    def _probe(self, request: Probe) -> Iterator[CheckResult]:
        config = self._host.config
        patience_s = max(request.patience_s, _patience_s())
        services = _with_addresses(self._temporary.services, request.addresses)
        self._router.add_temporary(replace(self._temporary, services=services))
        self._router.reconcile()
        own = _own_service(services)
        address = request.addresses[services.node]
        yield from checks.check_peers(self._container, config, services, patience_s)
        yield from checks.check_ingress_path(virtual_ip(config, services.services[own]), patience_s)
        for published in self._temporary.ports:
            yield from checks.check_direct_port(published.port, patience_s)
        # The name server may still be starting.
        yield from checks.check_service_name(self._container, own.partition("/")[2], address, PATIENCE_MAX_S)
        yield from checks.check_outside_names(self._container, Path(self._sandbox.resolv_conf), patience_s)


def _own_service(services: ServiceMap) -> str:
    return next(name for name, service in services.services.items() if services.node in service.backends)


def _with_addresses(services: ServiceMap, addresses: dict[str, str]) -> ServiceMap:
    """Keep the services whose containers run."""
    running = {
        name: replace(service, backends={node: replace(backend, ready_addresses=(addresses[node],))})
        for name, service in services.services.items()
        for node, backend in service.backends.items()
        if node in addresses
    }
    return replace(services, services=running)


def _adopt_apparmor_profile(supervisor: int) -> None:
    """Enter the supervisor's AppArmor profile, so that this container is denied the same as the others."""
    own = Path("/proc/thread-self/attr/apparmor/current")
    try:
        label = Path(f"/proc/{supervisor}/attr/apparmor/current").read_text()
    except OSError:
        # AppArmor is not enabled.
        return
    # A confined `manor doctor` cannot switch to `unconfined`.
    if label.strip() != "unconfined" and label != own.read_text():
        profile = label.strip().partition(" (")[0]
        try:
            own.write_text(f"changeprofile {profile}")
        except OSError as error:
            raise StartRefused(f"cannot enter lithos_tree's AppArmor profile `{profile}`: {error.strerror}") from error
