"""Asking one instance whether it is ready or well: `tcp`, `http`, `exec` and `file`. `notify` comes by itself."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

from manor.kernel.rooted_paths import stat_inside
from manor.lithos.events import ProbeDone, RunProbe
from manor.lithos.formats.container import HttpProbe
from manor.lithos.formats.state import Record
from manor.lithos.instance.container_exec import ANSWER_BYTES_MAX, request_exec
from manor.lithos.instance.host import Host
from manor.lithos.instance.plan import environment

CONCURRENT_PROBES_PER_SANDBOX: Final = 2  # for `exec` and `file`: what hangs delays its own sandbox only
LOOPBACK: Final = "127.0.0.1"
TCP_TABLES: Final = ("tcp", "tcp6")
TCP_ESTABLISHED: Final = "01"
ACCEPTED_POLL_S: Final = 0.02
RESPONSE_BYTES_MAX: Final = 65_536
OUTPUT_BYTES_MAX: Final = 4096  # of a probe's command, for the message

InThread = Callable[[Callable[[], str | None]], Awaitable[str | None]]


class Prober:
    """All probes of one master. in_thread: has something done that may hang."""

    def __init__(self, host: Host, in_thread: InThread) -> None:
        self._host = host
        self._in_thread = in_thread
        self._places: dict[str, asyncio.Semaphore] = {}

    async def run(self, asked: RunProbe) -> ProbeDone:
        """What has failed, if something has. Takes at most the probe's timeout twice, and a moment."""
        probe, container_id = asked.probe.probe, asked.record.id
        try:
            if probe.exec is not None or probe.file is not None:
                return await self._run_with_place(asked)
            async with asyncio.timeout(probe.timeout):
                failure = await _ask_port(asked, self._in_thread)
        except TimeoutError:
            failure = f"no answer within {probe.timeout:g} s"
        except (OSError, ValueError) as error:
            failure = getattr(error, "strerror", None) or str(error)
        return ProbeDone(container_id, None if failure is None else f"{probe.describe()}: {failure}")

    async def _run_with_place(self, asked: RunProbe) -> ProbeDone:
        probe, container_id = asked.probe.probe, asked.record.id
        place = self._places.setdefault(asked.instance.name.sandbox, asyncio.Semaphore(CONCURRENT_PROBES_PER_SANDBOX))
        try:
            async with asyncio.timeout(probe.timeout):
                await place.acquire()
        except TimeoutError:
            return ProbeDone(container_id, None, waited=True)
        hang_up = asyncio.Event()
        work = self._execute(asked, hang_up) if probe.exec is not None else self._look_at_file(asked)
        gone = asyncio.ensure_future(work)
        gone.add_done_callback(lambda _: place.release())
        await asyncio.wait({gone}, timeout=probe.timeout)
        if not gone.done():
            hang_up.set()  # which kills it; it keeps its place until then
            return ProbeDone(container_id, f"{probe.describe()}: still running after {probe.timeout:g} s")
        failure = gone.result()
        return ProbeDone(container_id, None if failure is None else f"{probe.describe()}: {failure}")

    async def _look_at_file(self, asked: RunProbe) -> str | None:
        path, within_s = asked.probe.probe.file, asked.probe.interval_s if asked.is_health else None
        assert path is not None
        return await self._in_thread(lambda: _file_failure(asked.record, path, within_s))

    async def _execute(self, asked: RunProbe, hang_up: asyncio.Event) -> str | None:
        """Let the container's init run the command, as the main process's user and without its secrets."""
        command, loop = asked.probe.probe.exec, asyncio.get_running_loop()
        assert command is not None
        with contextlib.ExitStack() as opened:
            # A pipe is its own bound: a command that says more than fits into it waits, and times out.
            said, output = os.pipe2(os.O_CLOEXEC)
            opened.callback(os.close, said)
            empty = os.open("/dev/null", os.O_RDONLY | os.O_CLOEXEC)
            opened.callback(os.close, empty)
            try:
                variables = environment(asked.instance, term="dumb", secrets={})
                files = self._host.places.files_of(asked.record.id)
                connection = opened.enter_context(request_exec(files, command, variables, (empty, output, output)))
            except OSError as error:
                return error.strerror
            finally:
                os.close(output)
            answer = asyncio.ensure_future(loop.sock_recv(connection, ANSWER_BYTES_MAX))
            asked_to_end = asyncio.ensure_future(hang_up.wait())
            await asyncio.wait({answer, asked_to_end}, return_when=asyncio.FIRST_COMPLETED)
            asked_to_end.cancel()
            if hang_up.is_set():
                connection.shutdown(socket.SHUT_WR)
            status = await answer
            if not status:
                return "the container's init has ended, or has no task left under `pids-limit` to run it"
            return None if status == b"0" else _told(int(status), said)


def _told(status: int, said: int) -> str:
    """The status, and the first line that the command has said."""
    os.set_blocking(said, False)
    try:
        words = os.read(said, OUTPUT_BYTES_MAX).decode(errors="replace").split("\n")[0].strip()
    except BlockingIOError:
        words = ""
    return f"status {status}{': ' if words else ''}{words}"


def _file_failure(record: Record, path: str, modified_within_s: float | None) -> str | None:
    try:
        found = stat_inside(f"/proc/{record.init_pid}/root", path)
    except OSError as error:
        return error.strerror
    age_s = time.time() - found.st_mtime
    if modified_within_s is not None and age_s > modified_within_s:
        return f"not modified for {age_s:.0f} s"
    return None


# --- ports ------------------------------------------------------------------------------------------------------------


async def _ask_port(asked: RunProbe, in_thread: InThread) -> str | None:
    port, http = asked.probe.port, asked.probe.probe.http
    assert port is not None
    held = next((one.address.host for one in asked.instance.ports if one.address.port == port), None)
    host = (held if held not in (None, "0.0.0.0") else None) or (asked.record.address if held is None else None)
    host = host or LOOPBACK
    if http is None:
        await _connect(host, port, asked.record, in_thread)
        return None
    status = await _http_status(host, port, http)
    return None if any(status in span for span in http.status) else f"answered {status}"


async def _connect(host: str, port: int, record: Record, in_thread: InThread) -> None:
    """Return when the process has accepted a connection: the kernel alone answers for a process that hangs, too."""
    _, writer = await asyncio.open_connection(host, port)
    try:
        own_port = writer.get_extra_info("sockname")[1]
        while await in_thread(lambda: _queued(record, port, own_port)):  # noqa: ASYNC110 - no event tells it
            await asyncio.sleep(ACCEPTED_POLL_S)
    finally:
        writer.close()
        with contextlib.suppress(OSError):
            await writer.wait_closed()


def _queued(record: Record, port: int, remote_port: int) -> str | None:
    """As the network of the container tells it. With ten thousand connections that takes a tenth of a second."""
    tables = (Path(f"/proc/{record.init_pid}/net/{name}") for name in TCP_TABLES)
    waits = any(waits_to_be_accepted(table.read_text(), port, remote_port) for table in tables if table.exists())
    return "not accepted" if waits else None


def waits_to_be_accepted(table: str, port: int, remote_port: int) -> bool:
    """Is the server's end of a connection still in the queue? It then has no inode. Source: proc_pid_net(5), tcp."""
    local, remote = f":{port:04X} ", f":{remote_port:04X} "
    at = -1
    while (at := table.find(remote, at + 1)) >= 0:
        words = table[table.rfind("\n", 0, at) + 1 : table.find("\n", at)].split()
        if words[1].endswith(local.strip()) and words[2].endswith(remote.strip()):
            return words[3] == TCP_ESTABLISHED and words[9] == "0"
    return False


async def _http_status(host: str, port: int, probe: HttpProbe) -> int:
    """The status of one GET. Raises ValueError when the answer is not HTTP."""
    reader, writer = await asyncio.open_connection(host, port, limit=RESPONSE_BYTES_MAX)
    try:
        named = probe.host or (f"[{host}]:{port}" if ":" in host else f"{host}:{port}")
        writer.write(
            f"GET {probe.path} HTTP/1.1\r\nHost: {named}\r\nUser-Agent: lithos\r\nAccept: */*\r\n"
            "Connection: close\r\n\r\n".encode()
        )
        return parse_status_line(await reader.readline())
    finally:
        writer.close()


def parse_status_line(line: bytes) -> int:
    """`HTTP/1.1 200 OK` -> 200. Source: RFC 9112, section 4."""
    words = line.decode("latin-1").split(" ", 2)
    if len(words) < 2 or not words[0].startswith("HTTP/") or not (words[1].isdecimal() and len(words[1]) == 3):
        raise ValueError("the answer is not HTTP")
    return int(words[1])
