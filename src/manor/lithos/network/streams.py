"""Know which connections of the local containers are streams: WebSockets, and server-sent events after a GET.

TCP cannot tell one from a slow request or download. Only the response's head does, long before any drain, so lithos
watches the heads that leave its containers. That also covers a project's own proxy and published ports. A stream
inside TLS, on the node's network, or from while the supervisor was down stays unknown, and counts as a request.

Events that respond to a POST are no stream. Its client cannot reconnect, and the response has an end.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import socket
from collections import OrderedDict
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

import msgspec

from manor.host.kernel import namespaces, process
from manor.host.kernel.files import write_whole
from manor.host.kernel.packet_tap import Segment, open_post_tap, open_taps, read_segments
from manor.host.kernel.tcp_diagnostics import TcpSocket, list_sockets, open_channel
from manor.host.lithos_files.master_config import Places
from manor.host.lithos_files.state import Record, RecordStore
from manor.lithos.log import log

_FILE: Final = "streams.json"  # among a container's files, so that it outlasts the supervisor
_UPGRADE: Final = re.compile(rb"HTTP/1\.[01] 101\b")
_EVENTS: Final = re.compile(rb"(?im)^content-type:[ \t]*text/event-stream")
_END_OF_HEAD: Final = re.compile(rb"\r?\n\r?\n")
_READ_EVERY_S: Final = 0.05
_READ_MAX: Final = 200  # with the interval, this bounds the CPU that a container can cost
_STORE_EVERY_S: Final = 0.5
_IDLE_PER_BUSY: Final = 20  # listing many sockets is slow
_TICK_S: Final = 0.02  # the precision of a socket's ages

_POSTS_MAX: Final = 10_000  # the latest, whose responses may be yet to come
_CONTINUE_BYTES: Final = len("HTTP/1.1 100 Continue\r\n\r\n")
_STATUS_BYTES_MAX: Final = 256  # what a CGI server sends ahead of the program's headers

_Client = tuple[int, str, int]  # the server's port, and the client's address and port


class Stream(msgspec.Struct, frozen=True):
    """A response that has no end. `began_at` is in seconds since boot."""

    began_at: float
    is_upgrade: bool

    def is_still_on(self, connection: TcpSocket, now: float) -> bool:
        """Return False if the events have ended, and the connection has had another request since."""
        if self.is_upgrade:
            return True
        is_answered = connection.sent_age_s <= connection.received_age_s
        return is_answered and now - connection.received_age_s <= self.began_at + _TICK_S


def read_streams(files: Path) -> dict[str, Stream]:
    """Return the streams of the container with these files, by the hex of their sockets' ids."""
    try:
        return msgspec.json.decode((files / _FILE).read_bytes(), type=dict[str, Stream])
    except (OSError, msgspec.MsgspecError):
        return {}


class StreamTracker:
    """Writes what `read_streams` returns."""

    def __init__(self, places: Places) -> None:
        self._places = places
        self._new: dict[str, dict[_Client, Stream]] = {}  # by the server's address
        self._has_new = asyncio.Event()
        self._post_tap: socket.socket | None = None
        self._posts: OrderedDict[int, int] = OrderedDict()  # a connection's hash -> the response's sequence number

    async def run(self) -> None:
        """Run until cancelled."""
        with contextlib.ExitStack() as resources:
            try:
                taps = [resources.enter_context(tap) for tap in open_taps()]
                self._post_tap = resources.enter_context(open_post_tap())
            except OSError as error:
                log.warning("cannot recognise open streams, so updates wait for them: %s", error.strerror)
                return
            async with asyncio.TaskGroup() as tasks:
                for tap in taps:
                    tasks.create_task(self._read(tap, self._note))
                tasks.create_task(self._read(self._post_tap, self._note_post))
                tasks.create_task(self._store_new())

    async def _read(self, tap: socket.socket, note: Callable[[Segment], None]) -> None:
        loop = asyncio.get_running_loop()
        is_readable = asyncio.Event()
        while True:
            is_readable.clear()
            loop.add_reader(tap, is_readable.set)
            try:
                await is_readable.wait()
            finally:
                loop.remove_reader(tap)
            for segment in read_segments(tap, _READ_MAX):
                note(segment)
            await asyncio.sleep(_READ_EVERY_S)

    def _note(self, segment: Segment) -> None:
        head = _END_OF_HEAD.split(segment.payload, maxsplit=1)[0]
        is_upgrade = _UPGRADE.match(head) is not None
        if is_upgrade or (_EVENTS.search(head) and not self._responds_to_post(segment)):
            client = segment.source_port, segment.destination, segment.destination_port
            self._new.setdefault(segment.source, {})[client] = Stream(process.boottime(), is_upgrade)
            self._has_new.set()

    def _note_post(self, request: Segment) -> None:
        connection = hash((request.destination, request.destination_port, request.source, request.source_port))
        self._posts[connection] = request.acknowledged
        self._posts.move_to_end(connection)
        if len(self._posts) > _POSTS_MAX:
            self._posts.popitem(last=False)

    def _responds_to_post(self, head: Segment) -> bool:
        """Return whether a head is the first since a POST. Connections are reused, and so are their ports."""
        assert self._post_tap is not None
        for request in read_segments(self._post_tap, _READ_MAX):
            self._note_post(request)
        begins_at = self._posts.get(hash((head.source, head.source_port, head.destination, head.destination_port)))
        sent_max = _CONTINUE_BYTES if head.payload.startswith(b"HTTP") else _STATUS_BYTES_MAX
        return begins_at is not None and (head.sequence - begins_at) % 2**32 <= sent_max

    async def _store_new(self) -> None:
        while True:
            await self._has_new.wait()
            self._has_new.clear()
            new, self._new = self._new, {}
            began_at = process.boottime()
            with contextlib.suppress(OSError):
                await asyncio.to_thread(self._store, new)
            await asyncio.sleep(max(_STORE_EVERY_S, _IDLE_PER_BUSY * (process.boottime() - began_at)))

    def _store(self, new: Mapping[str, Mapping[_Client, Stream]]) -> None:
        for record in RecordStore(self._places.records).read_all()[0]:
            if record.address and record.address in new and record.init_pid and record.state != "ended":
                with contextlib.suppress(OSError):  # the container has exited
                    self._store_of(record, new[record.address])

    def _store_of(self, record: Record, new: Mapping[_Client, Stream]) -> None:
        """Add the new streams and drop the ended ones. A socket's id is unique, whereas its ports are used again."""
        files = self._places.files_of(record.id)
        known = read_streams(files)
        streams = {}
        with namespaces.in_network_namespace(f"/proc/{record.init_pid}/ns/net", open_channel) as channel:
            for connection in list_sockets(channel):
                key = connection.id.hex()
                if stream := new.get((connection.port, str(connection.peer), connection.peer_port)) or known.get(key):
                    streams[key] = stream
        if streams != known:
            write_whole(files / _FILE, msgspec.json.encode(streams))
