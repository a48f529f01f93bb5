"""The foreground supervisor of `!Supervise` and `manor up`: run containers, relay their output, stop them on a signal.

Each child is one task. A subclass is the policy: when a child starts, what its exit means, and how the group stops.
"""

from __future__ import annotations

import abc
import asyncio
import contextlib
import os
import signal
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, Final

from manor.host.container.launch import Container, LaunchOptions, end_holders, launch, send_signal
from manor.host.container.plan import Plan
from manor.vagga.warm_start import runner

if TYPE_CHECKING:
    from manor.vagga.warm_start.runner import CommandPlan

BLOCK_BYTES: Final = 65536
NOT_STARTED: Final = 127
STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


@dataclass(frozen=True, kw_only=True)
class Child:
    """One run of a container.

    Attributes:
        container: `plan`, completed by `runner.prepared`.
        prefix: printed before each line of its output; with None, it inherits our stdout and stderr.
    """

    name: str
    plan: CommandPlan
    container: Plan
    options: LaunchOptions
    prefix: str | None = None
    has_stdin: bool = False


class ForegroundSupervisor(abc.ABC):
    """Runs `supervise` for each name until all have returned. No container outlives `run`."""

    signals: ClassVar[Sequence[int]] = STOP_SIGNALS
    line_bytes_max: ClassVar[int | None] = None  # longer lines of prefixed output are split

    def __init__(self, names: Sequence[str]) -> None:
        self._names = names
        self.tasks: dict[str, asyncio.Task[None]] = {}
        self.running: dict[str, Container] = {}
        self.stopping = asyncio.Event()
        self.status = 0

    @abc.abstractmethod
    async def supervise(self, name: str) -> None:
        """Run one child, with `start`, as often as the policy says."""

    @abc.abstractmethod
    async def shut_down(self) -> None:
        """Make the running containers exit. Called once, after `stop`."""

    @abc.abstractmethod
    def on_signal(self, number: int) -> None:
        """Handle one of `signals`."""

    async def run(self) -> int:
        """Return the group's exit status."""

        async def shut_down_when_stopped() -> None:
            await self.stopping.wait()
            await self.shut_down()

        with self._handling_signals():
            self.tasks = {name: asyncio.create_task(self.supervise(name)) for name in self._names}
            shutdown = asyncio.create_task(shut_down_when_stopped())
            try:
                await self.wait()
            finally:
                for task in (shutdown, *self.tasks.values()):
                    task.cancel()
                await asyncio.wait([shutdown, *self.tasks.values()])
        return self.status

    async def wait(self) -> None:
        """Wait until all children are done."""
        await asyncio.gather(*self.tasks.values())

    def stop(self, status: int, reason: str = "") -> None:
        """Begin the shutdown. The first call decides the exit status; a subclass may show the reason."""
        if not self.stopping.is_set():
            self.status = status
            self.stopping.set()

    def send(self, number: int, *names: str) -> None:
        """Signal the named containers, or all. Those that are not running are skipped."""
        for name in names or self.running:
            with contextlib.suppress(KeyError, ProcessLookupError):
                send_signal(self.running[name].pidfd, number)

    @contextlib.contextmanager
    def start(self, child: Child) -> Iterator[asyncio.Task[int]]:
        """Launch a container and yield the task that returns its exit status, which is 128 + N after signal N.

        Raises LaunchFailed or OSError. Leaving the block kills the container if it still runs.
        """
        with contextlib.ExitStack() as held:
            for view in runner.make_views(child.plan, child.container):
                held.callback(runner.remove_view, *view)
            for path in child.plan["in_use"]:
                held.callback(os.close, runner.lock_in_use(path))
            with contextlib.ExitStack() as passed:
                child.options.line, lifeline = _pipe(reader=passed, writer=held)
                child.options.adopts = False
                output, stdout, stderr = None, 1, 2
                if child.prefix is not None:
                    output, stdout = _pipe(reader=held, writer=passed)
                    stderr = stdout
                    os.fchmod(stdout, 0o622)  # any user in the container may reopen /dev/stdout
                started = launch(child.container, (0 if child.has_stdin else None, stdout, stderr), child.options)
            self.running[child.name] = started
            held.callback(self._release, child.name)
            held.callback(os.close, exited := os.pidfd_open(started.pid))
            relay = None if output is None else asyncio.create_task(self._relay(output, child.prefix or ""))
            waiter = asyncio.create_task(_exit_status(exited, lifeline, relay))
            for task in filter(None, (relay, waiter)):
                held.callback(task.cancel)
            yield waiter

    def _release(self, name: str) -> None:
        self.send(signal.SIGKILL, name)
        container = self.running.pop(name)
        os.waitpid(container.pid, 0)
        os.close(container.pidfd)

    async def _relay(self, output: int, prefix: str) -> None:
        rest, block = b"", b"..."
        while block:
            await readable(output)
            block = os.read(output, BLOCK_BYTES)
            *lines, rest = (rest + block).split(b"\n")
            is_too_long = self.line_bytes_max is not None and len(rest) >= self.line_bytes_max
            if rest and (not block or is_too_long):
                lines, rest = [*lines, rest], b""
            text = b"".join(prefix.encode() + line + b"\n" for line in lines)
            try:
                while text:
                    text = text[os.write(1, text) :]
            except OSError:
                self.stop(128 + signal.SIGPIPE, "stopping, because the output is closed")

    @contextlib.contextmanager
    def _handling_signals(self) -> Iterator[None]:
        """Handle the signals that the caller does not ignore, and restore the previous handlers afterwards."""
        loop = asyncio.get_running_loop()
        previous = {number: signal.getsignal(number) for number in self.signals}
        previous = {number: handler for number, handler in previous.items() if handler != signal.SIG_IGN}
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # if ignored, exit statuses would be lost
        for number in previous:
            loop.add_signal_handler(number, self.on_signal, number)
        try:
            yield
        finally:
            for number, handler in previous.items():
                loop.remove_signal_handler(number)
                signal.signal(number, handler)


async def _exit_status(exited: int, lifeline: int, relay: asyncio.Task[None] | None) -> int:
    """Wait for a process and for the end of its output. The process is left unreaped, so its PID stays ours."""
    await readable(exited)
    result = os.waitid(os.P_PIDFD, exited, os.WEXITED | os.WNOWAIT)
    assert result is not None
    was_killed = result.si_code != os.CLD_EXITED
    if was_killed:
        end_holders(lifeline)
    if relay is not None:
        await relay
    return 128 + result.si_status if was_killed else result.si_status


def _pipe(*, reader: contextlib.ExitStack, writer: contextlib.ExitStack) -> tuple[int, int]:
    """Create a pipe whose ends are closed by these stacks."""
    ends = os.pipe()
    reader.callback(os.close, ends[0])
    writer.callback(os.close, ends[1])
    return ends


async def readable(fd: int) -> None:
    loop, event = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(fd, event.set)
    try:
        await event.wait()
    finally:
        loop.remove_reader(fd)
