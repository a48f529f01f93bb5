"""The election's real I/O: clock, UDP socket, polling of cantal, and signed HTTP requests to peers."""

from __future__ import annotations

import asyncio
import contextlib
import gzip
import logging
import socket
import time
from collections import deque
from collections.abc import Callable
from typing import Any, Final, Protocol, cast

import aiohttp
from yarl import URL

from manor.cantal.query_client import CantalError, Client
from manor.config.errors import ManorError
from manor.host.kernel.clock import ClockSteps
from manor.host.kernel.timed_wait import wait_at_most
from manor.http.trust.keys import ClusterKeys
from manor.http.trust.requests import sign
from manor.model.limits import NODES_MAX, scaled_timeout
from manor.model.schedule import BadSchedule, Envelope, decode
from manor.verwalter.election.membership import ListedPeer
from manor.verwalter.election.messages import PACKET_BYTES_MAX
from manor.verwalter.election.node import Node
from manor.verwalter.election.replication import Fetch
from manor.verwalter.settings import Identity

log = logging.getLogger(__name__)

SLEEP_MAX_S: Final = 1.0  # an idle node still wakes once a second
CANTAL_WITHIN_S: Final = 3.0  # includes the time for which this daemon is busy
FIRST_BYTE_WITHIN_S: Final = 3.0
SECONDS_PER_MIB: Final = 1.0
MIB: Final = 1024 * 1024
COMPRESS_ABOVE_BYTES: Final = 1024
SOCKET_BUFFER_BYTES: Final = 2 * MIB  # `net.core.rmem_max` may cap it at about 300 packets
DRAIN_EVERY: Final = 32  # packets sent or handled
INBOX_MAX: Final = 4 * NODES_MAX


class Peers:
    """HTTP client for other nodes. Requests are signed with the cluster key and bound to their recipient."""

    def __init__(self, session: aiohttp.ClientSession, identity: Identity, *, tls: bool) -> None:
        self.session = session
        self.cluster_keys: ClusterKeys | None = None
        self.clock_correction_ms: Callable[[str], int] = lambda _peer: 0
        self._identity = identity
        self._scheme = "https" if tls else "http"

    def request(
        self,
        method: str,
        address: str,
        path: str,
        *,
        to: str,
        body: bytes = b"",
        headers: dict[str, str] | None = None,
        on_behalf_of: str = "",
    ) -> Any:
        """Sign a request and return the context manager of `session.request`.

        `path` includes the query, as it is sent; `on_behalf_of` is `NAME;ROLE;PATTERNS`.

        A node signs its own requests with the recipient's time, so that a wrong clock keeps it from no schedule.
        It does not for a user, whose token may have expired by the right clock.
        """
        sent = {"Accept": "application/json", **(headers or {})}
        if on_behalf_of:
            sent["Manor-For"] = on_behalf_of
        if self.cluster_keys is not None:
            keys = self.cluster_keys.purpose("node-report")
            signed_path = f"{path}\n{on_behalf_of}" if on_behalf_of else path
            own_id = self._identity.id
            now = time.time() + (0 if on_behalf_of else self.clock_correction_ms(to) / 1000)
            sent["Authorization"] = sign(
                keys, method=method, path=signed_path, body=body, node_id=own_id, to=to, now=now
            )
        is_image_data = path.startswith("/v1/delivery/objects/")  # gzip would be the bottleneck
        if len(body) > COMPRESS_ABOVE_BYTES and not is_image_data:  # the signature covers its content
            body, sent["Content-Encoding"] = gzip.compress(body, compresslevel=1), "gzip"
        url = URL(f"{self._scheme}://{address}{path}", encoded=True)  # as sent: this is what was signed
        unwanted = () if body else ("Content-Type",)  # aiohttp calls an empty POST binary, which a JSON route refuses
        return self.session.request(
            method, url, data=body or None, headers=sent, skip_auto_headers=unwanted, allow_redirects=False
        )


class DownloadFailed(ManorError):
    """A schedule could not be downloaded from a peer."""

    def __init__(self, text: str, holders: tuple[str, ...] = ()) -> None:
        super().__init__(text)
        self.holders = holders  # other holders, according to the queried node


class Listener(Protocol):
    """Receives adopted schedules and leadership changes."""

    def adopted(self, envelope: Envelope) -> None: ...
    def leadership_begins(self, parents: tuple[Envelope, ...]) -> None: ...
    def leadership_ends(self) -> None: ...


class Network(asyncio.DatagramProtocol):
    """The real I/O behind a `Node`. Events that do not concern the network go to the listener."""

    node: Node

    def __init__(self, peers: Peers, port: int, listener: Listener) -> None:
        self._peers, self._port, self._listener = peers, port, listener
        self._wake = asyncio.Event()
        self._transport: asyncio.DatagramTransport | None = None
        self._socket: socket.socket | None = None
        self._inbox: deque[tuple[bytes, tuple[Any, ...]]] = deque()
        self._pending: asyncio.Handle | None = None
        self._sent = 0
        self._tasks: set[asyncio.Task[None]] = set()
        self._clock_steps = ClockSteps()
        self.on_change: list[Callable[[], None]] = []
        self.on_clock_step: list[Callable[[int], None]] = []  # called with the step in ms

    # asyncio.DatagramProtocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.DatagramTransport, transport)  # it is one without saying so
        self._socket = own = transport.get_extra_info("socket").dup()
        own.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, SOCKET_BUFFER_BYTES)

    def connection_lost(self, exc: Exception | None) -> None:
        if self._socket is not None:
            self._socket.close()

    def datagram_received(self, data: bytes, address: tuple[Any, ...]) -> None:
        self._inbox.append((data, address))
        self._handle_inbox()

    def _handle_inbox(self) -> None:
        """Handle all waiting packets: asyncio reads only one per iteration of the loop, however long that takes."""
        for count in range(INBOX_MAX):
            if count % DRAIN_EVERY == 0:
                self._drain_socket()
            if not self._inbox:
                return
            data, address = self._inbox.popleft()
            self.node.receive(data, str(address[0]).partition("%")[0])
        self._handle_soon()

    def _handle_soon(self) -> None:
        if self._pending is not None:
            self._pending.cancel()
        self._pending = asyncio.get_running_loop().call_soon(self._handle_inbox)

    def _drain_socket(self) -> None:
        """Move the socket's waiting packets to the inbox.

        All nodes reply to a broadcast at once. If the socket's buffer overflowed, no majority would get through.
        """
        with contextlib.suppress(OSError):  # it is empty
            while self._socket is not None and len(self._inbox) < INBOX_MAX:
                self._inbox.append(self._socket.recvfrom(PACKET_BYTES_MAX + 1))

    def error_received(self, error: Exception) -> None:
        """Ignore an undeliverable packet, such as one to a host that is off: the election expects losses."""

    # node.NodeEnvironment

    def now(self) -> float:
        return time.monotonic()

    def wall_ms(self) -> int:
        """Return Unix time. After a step of the clock, first let those who keep such times move them along."""
        if step_ms := self._clock_steps.take():
            log.warning("clock.stepped ms=%d", step_ms)
            for notify in self.on_clock_step:
                notify(step_ms)
        return int(time.time() * 1000)

    def send(self, address: str, packet: bytes) -> None:
        if self._transport is not None:
            self._transport.sendto(packet, (address, self._port))
            self._sent += 1
            if self._sent % DRAIN_EVERY == 0:
                self._drain_socket()
                self._handle_soon()

    def fetch(self, order: Fetch, address: str) -> None:
        task = asyncio.get_running_loop().create_task(self._download(order, address))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def changed(self) -> None:
        self._wake.set()
        for notify in self.on_change:
            notify()

    def adopted(self, envelope: Envelope) -> None:
        self._listener.adopted(envelope)

    def leadership_begins(self, parents: tuple[Envelope, ...]) -> None:
        self._listener.leadership_begins(parents)

    def leadership_ends(self) -> None:
        self._listener.leadership_ends()

    # Tasks of the daemon.

    async def run_timers(self) -> None:
        """Tick the node whenever one of its timers is due, until cancelled."""
        while True:
            self._wake.clear()
            pause_s = min(SLEEP_MAX_S, self.node.wake_at() - time.monotonic())
            if pause_s > 0:
                await wait_at_most(self._wake, pause_s)
            if time.monotonic() >= self.node.wake_at():
                self.node.tick()

    async def poll_cantal(self, url: str) -> None:
        """Poll cantal for the membership once a second until cancelled. Failures are counted, never fatal."""
        async with Client(url, timeout=CANTAL_WITHIN_S) as cantal:
            while True:
                next_at = time.monotonic() + self.node.settings.election.refresh
                try:
                    answer = await cantal.peers()
                except CantalError as error:
                    self.node.cantal_failed(str(error))
                else:
                    self.node.learn([_listed(peer) for peer in answer.peers])
                await asyncio.sleep(max(0.0, next_at - time.monotonic()))

    async def _download(self, order: Fetch, address: str) -> None:
        known = self.node.transport.last_known
        try:
            envelope = await self.get_schedule(order, address, known)
        except DownloadFailed as error:
            self.node.fetch_failed(order, str(error), error.holders)
        else:
            self.node.fetched(envelope, order.source)

    async def get_schedule(self, order: Fetch, address: str, known: Envelope | None) -> Envelope:
        """Download a schedule, as a patch if one is known. Raises DownloadFailed."""
        path = f"/v1/schedule?hash={order.hash}" + (f"&from={known.hash}" if known is not None else "")
        label, bytes_max = f"schedule {order.hash[:8]} from {address}", self.node.settings.scheduler.max_schedule
        try:
            async with asyncio.timeout(scaled_timeout(FIRST_BYTE_WITHIN_S, self.node.transport.nodes)) as limit:
                async with self._peers.request("GET", address, path, to=order.source) as response:
                    announced = min(response.content_length or bytes_max, bytes_max)
                    limit.reschedule(time.monotonic() + FIRST_BYTE_WITHIN_S + SECONDS_PER_MIB * announced / MIB)
                    text = await response.content.read(-1)
                    if response.status != 200:
                        holders = response.headers.get("Manor-Holders", "").split()
                        raise DownloadFailed(f"{label}: status {response.status}", tuple(holders))
            envelope = decode(text, source=address, bytes_max=bytes_max, base=known)
        except BadSchedule as error:
            if known is None:
                raise DownloadFailed(str(error)) from error
            return await self.get_schedule(order, address, None)  # the patch does not apply: fetch the full schedule
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            raise DownloadFailed(f"{label}: {str(error) or type(error).__name__}") from error
        if envelope.hash != order.hash:
            raise DownloadFailed(f"{label}: it sent {envelope.hash[:8]}")
        return envelope


def _listed(peer: Any) -> ListedPeer:
    """Extract the membership fields from cantal's response."""
    address = next(iter(peer.addresses), None)
    return ListedPeer(
        id=peer.id.lower(),
        hostname=peer.hostname or peer.name or peer.id,
        name=peer.name or peer.hostname or peer.id,
        address=None if address is None else host_of(address),
        state=peer.state or "alive",
    )


def host_of(address: str) -> str:
    """Return the host of an address such as `10.0.0.2:22682` or `[fe80::1]:22682`."""
    if address.startswith("["):
        return address[1:].partition("]")[0]
    return address.partition(":")[0] if address.count(":") == 1 else address


async def open_port(network: Network, host: str, port: int) -> asyncio.DatagramTransport:
    """Bind the election's UDP socket. Raises OSError where the address cannot be used."""
    loop = asyncio.get_running_loop()
    transport, _ = await loop.create_datagram_endpoint(lambda: network, local_addr=(host, port))
    return transport
