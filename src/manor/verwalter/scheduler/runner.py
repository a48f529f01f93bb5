"""The daemon's client for a scheduler process: start it, submit runs, and restart it when it dies."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import signal
import socket
import sys
import time
from collections import deque
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec

from manor.verwalter.scheduler.engines import LOG_BYTES_MAX, Result, SchedulerFailed, SchedulerLoadFailed, Sources
from manor.verwalter.scheduler.worker import (
    CPU_WAIT_MAX_S,
    LENGTH_BYTES,
    Load,
    Loaded,
    RunFailed,
    RunRequest,
    RunSucceeded,
    Stop,
    ToDaemon,
    ToWorker,
    as_json,
    pack,
)
from manor.verwalter.settings import Scheduler as SchedulerSettings

LOAD_WITHIN_S: Final = 60.0  # includes starting Python, on a machine that may be booting
PATIENCE_S: Final = 10.0  # beyond the limit that the worker itself keeps
ANSWERS_BYTES_MAX: Final = 8 * 1024 * 1024
SEND_BUFFER_BYTES: Final = 4 * 1024 * 1024  # a busy event loop fills it only once per iteration
# A preempted run is tried at least so often and so long: after a change, rounds run back to back for a second or two.
TRIES: Final = 5
_RETRY_FOR_S: Final = 15.0

_DECODER: Final[msgspec.json.Decoder[ToDaemon]] = msgspec.json.Decoder(ToDaemon)


class RunPreempted(SchedulerFailed):
    """A background run was preempted by a scheduling round."""


@dataclass(slots=True)
class _Child:
    process: asyncio.subprocess.Process
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    asked: deque[asyncio.Future[ToDaemon]] = field(default_factory=deque)
    reading: asyncio.Task[None] | None = None


class Runner:
    """One loaded scheduler in its process. Rounds preempt background runs such as `explain`."""

    def __init__(self, sources: Sources, settings: SchedulerSettings, *, nice: int = 0) -> None:
        self.sources = sources
        self.hash = sources.hash
        self.loaded: Loaded | None = None
        self._settings = settings
        self._nice = nice
        self._child: _Child | None = None
        self._urgent = 0
        self._idle = asyncio.Event()
        self._idle.set()
        self._turn = asyncio.Lock()  # serializes background runs

    async def load(self) -> Loaded:
        """Start the process. Raises SchedulerLoadFailed."""
        settings = self._settings
        order = Load(
            sources=self.sources,
            timeout_s=settings.timeout,
            memory_bytes=settings.memory,
            result_bytes_max=settings.max_schedule + LOG_BYTES_MAX + ANSWERS_BYTES_MAX,
            nice=self._nice,
        )
        self._child = await self._start()
        try:
            answer = await self._ask(order, LOAD_WITHIN_S)
        except SchedulerFailed as error:
            await self.close()
            raise SchedulerLoadFailed(f"cannot load {self.sources.directory}: {error}") from error
        if not isinstance(answer, Loaded):
            await self.close()
            raise SchedulerLoadFailed(answer.error if isinstance(answer, RunFailed) else "cannot load: nonsense")
        self.loaded = answer
        return answer

    async def run(self, document: msgspec.Raw | dict[str, Any]) -> Result:
        """Run the scheduler for a round, preempting any other run.

        Raises SchedulerFailed, and SchedulerLoadFailed if the process had to be started again and could not.
        """
        self._urgent += 1
        self._idle.clear()
        try:
            return await self._run(document, explain=False)
        finally:
            self._urgent -= 1
            if not self._urgent:
                self._idle.set()

    async def run_later(self, document: msgspec.Raw | dict[str, Any], *, explain: bool = False) -> Result:
        """Run when idle, and retry if preempted. Raises as `run` does, or RunPreempted after the last try."""
        async with self._turn:
            deadline = time.monotonic() + _RETRY_FOR_S
            for tries in itertools.count(1):
                await self._idle.wait()
                try:
                    return await self._run(document, explain=explain)
                except RunPreempted:
                    if tries >= TRIES and time.monotonic() > deadline:
                        raise RunPreempted("the scheduler is busy; try again later") from None
        raise AssertionError("unreachable")

    def stop(self) -> None:
        """Preempt the current run."""
        if self._child is not None and self._child.asked:
            self._child.writer.write(pack(Stop()))

    async def close(self) -> None:
        """End the process, whatever it does."""
        child, self._child = self._child, None
        if child is None:
            return
        child.writer.close()
        with contextlib.suppress(ProcessLookupError):  # it has already exited
            os.killpg(child.process.pid, signal.SIGKILL)
        await child.process.wait()
        if child.reading is not None:
            await asyncio.wait([child.reading])

    async def _run(self, document: msgspec.Raw | dict[str, Any], *, explain: bool) -> Result:
        try:
            raw = document if isinstance(document, msgspec.Raw) else as_json(document)
        except (ValueError, TypeError, msgspec.MsgspecError) as error:
            raise SchedulerFailed(f"the scheduler's input cannot be written: {error}") from error
        if self._child is None or self._child.process.returncode is not None:
            await self.close()
            await self.load()
        within_s = self._settings.timeout + CPU_WAIT_MAX_S + PATIENCE_S
        answer = await self._ask(RunRequest(document=raw, explain=explain), within_s)
        if isinstance(answer, RunSucceeded):
            return answer.result
        assert isinstance(answer, RunFailed)
        raise (RunPreempted if answer.stopped else SchedulerFailed)(answer.error, answer.log)

    async def _start(self) -> _Child:
        ours, theirs = socket.socketpair()
        with theirs:
            process = await asyncio.create_subprocess_exec(
                sys.executable,
                *("-s", "-P", "-m", "manor.verwalter.scheduler.worker", str(theirs.fileno())),
                pass_fds=[theirs.fileno()],
                stdin=asyncio.subprocess.DEVNULL,
                stdout=asyncio.subprocess.DEVNULL,
                env={"PATH": "/usr/bin:/bin", "LANG": "C.UTF-8", "PYTHONHASHSEED": "0"},  # equal results everywhere
                cwd="/",
                start_new_session=True,
            )
        ours.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BUFFER_BYTES)
        ours.setblocking(False)
        reader, writer = await asyncio.open_connection(sock=ours, limit=1 << 20)
        child = _Child(process, reader, writer)
        child.reading = asyncio.create_task(self._read(child))
        return child

    async def _ask(self, message: ToWorker, within_s: float) -> ToDaemon:
        """Send a message to the process and return its response.

        Raises SchedulerFailed, after killing the process, if it exits, times out or sends an invalid response.
        """
        child = self._child
        assert child is not None
        answer: asyncio.Future[ToDaemon] = asyncio.get_running_loop().create_future()
        child.asked.append(answer)
        try:
            async with asyncio.timeout(within_s):
                child.writer.write(pack(message))
                await child.writer.drain()
                return await answer
        except TimeoutError:
            await self.close()
            raise SchedulerFailed(f"scheduler exceeded its limit of {within_s:g} s") from None
        except ConnectionError:
            return await answer  # the reader reports why it died

    async def _read(self, child: _Child) -> None:
        """Match responses to requests in order, and fail all pending ones when the process exits."""
        try:
            while True:
                size = int.from_bytes(await child.reader.readexactly(LENGTH_BYTES), "big")
                answer = _DECODER.decode(await child.reader.readexactly(size))
                waiting = child.asked.popleft()
                if not waiting.done():  # the caller has stopped waiting
                    waiting.set_result(answer)
        except (asyncio.IncompleteReadError, ConnectionError, msgspec.MsgspecError):
            with contextlib.suppress(ProcessLookupError):
                os.kill(child.process.pid, signal.SIGKILL)  # the library's own way reaps it too early
            status = await child.process.wait()
            reason = f"signal {signal.Signals(-status).name}" if status < 0 else f"status {status}"
            for waiting in child.asked:
                if not waiting.done():
                    waiting.set_exception(SchedulerFailed(f"scheduler process died with {reason}"))
            child.asked.clear()
