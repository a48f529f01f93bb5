"""`!Supervise`: run several commands together and stop them together.

Each child is a container. One poll loop waits for exits, signals and output; `ExitPolicy` implements the modes.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from manor.container.launch import Container as Started
from manor.container.launch import LaunchFailed, LaunchOptions, end_holders, launch
from manor.vagga.build.garbage_collection import widest_maps
from manor.vagga.errors import is_quiet
from manor.vagga.project.config import BridgeCommand, Supervise
from manor.vagga.run.arguments import PREFIX, Call
from manor.vagga.run.invocation import plan_for
from manor.vagga.warm_start import runner

if TYPE_CHECKING:
    from manor.vagga.run.network import Network
    from manor.vagga.session import Session
    from manor.vagga.warm_start.runner import CommandPlan

BLOCK_BYTES: Final = 65536
NOT_STARTED: Final = 127


@dataclass(slots=True)
class ExitPolicy:
    """Decides when the group stops. `status` is set once all remaining children must be stopped."""

    mode: str
    left: set[str]
    status: int | None = None
    _first_failure: int = 0

    def ended(self, name: str, status: int) -> None:
        """Record that a child has exited."""
        self.left.discard(name)
        self._first_failure = self._first_failure or status
        if self.status is not None:
            return
        if self.mode == "stop-on-failure":
            self.status = status
        elif (self.mode == "wait-all-successful" and status != 0) or not self.left:
            self.status = self._first_failure


@dataclass(slots=True)
class _Child:
    name: str
    started: Started
    line: int
    output: int | None = None
    rest: bytes = field(default=b"")


def supervise(session: Session, call: Call) -> int:
    """Run the selected children until the mode says to stop, and return the exit status."""
    command = call.command
    assert isinstance(command, Supervise)
    bridges = [name for name in call.chosen if isinstance(command.children[name], BridgeCommand)]

    def run(network: Network | None) -> int:
        with contextlib.closing(_Group(session, call, command, network)) as group:
            return group.run([name for name in call.chosen if name not in bridges], bridges)

    if not bridges and not any(child.network for child in call.chosen.values()):
        return run(None)
    from manor.vagga.run.network import with_network

    return with_network(widest_maps(session.images), call.chosen, run)


class _Group:
    """The children of one `!Supervise`."""

    def __init__(self, session: Session, call: Call, command: Supervise, network: Network | None) -> None:
        self._session = session
        self._call = call
        self._command = command
        self._network = network
        self._prefix = PREFIX in call.words
        self._children: dict[str, _Child] = {}
        self._ending = ExitPolicy(command.mode, set(call.chosen))
        self._kill_at: float | None = None
        self._ignored = runner.ignored_signals()
        self._woken, wakes = os.pipe()
        for fd in (self._woken, wakes):
            os.set_blocking(fd, False)
        self._before = signal.set_wakeup_fd(wakes)
        self._signals: list[int] = []
        self._handlers = {
            number: signal.signal(number, lambda number, _: self._signals.append(number))
            for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGCHLD, signal.SIGTSTP)
            if number not in self._ignored
        }
        self._wakes = wakes
        self._views: list[tuple[str, int]] = []
        self._held: list[int] = []

    def close(self) -> None:
        """Kill any remaining children and release everything."""
        for child in list(self._children.values()):
            self._send(child, signal.SIGKILL)
            os.waitpid(child.started.pid, 0)
            self._forget(child)
        for path, fd in self._views:
            runner.remove_view(path, fd)
        for fd in self._held:
            os.close(fd)
        signal.set_wakeup_fd(self._before)
        for number, handler in self._handlers.items():
            signal.signal(number, handler)
        for fd in (self._woken, self._wakes):
            os.close(fd)

    def run(self, names: Sequence[str], bridges: Sequence[str]) -> int:
        """Start all children and wait. Bridge commands start last, once the nodes exist."""
        plans = {
            name: plan_for(self._session, Call(name, self._call.chosen[name], (), dict(self._call.given)))
            for name in (*names, *bridges)
        }
        for name, plan in plans.items():
            plan["given"] = {**plan["given"], "VAGGA_COMMAND": self._call.name, "VAGGA_SUBCOMMAND": name}
            try:
                self._start(name, plan)
            except (LaunchFailed, OSError) as error:
                print(f"vagga: {name}: {runner.explain_launch_error(error, [plan])}", file=sys.stderr, flush=True)
                self._ending.status = NOT_STARTED
                break
        if self._ending.status is not None:
            self._end_all(signal.SIGTERM)
        while self._children:
            self._wait()
        assert self._ending.status is not None
        return self._ending.status

    def _start(self, name: str, plan: CommandPlan) -> None:
        interactive = self._call.chosen[name].interactive
        container = runner.prepared(plan, (), self._session.project.inner, ())
        container["group"] = "caller" if interactive else "own"
        self._views += runner.make_views(plan, container)
        self._held += [runner.lock_in_use(path) for path in plan["in_use"]]
        line, ours = os.pipe()
        output, said = os.pipe() if self._prefix else (None, None)
        passed = {} if plan["socket"] is None else {3: plan["socket"]}
        around = LaunchOptions(passed=passed, line=line, ids=plan["ids"], ignored=self._ignored, adopts=False)
        child = self._command.children[name]
        if self._network is not None and (isinstance(child, BridgeCommand) or child.network is not None):
            hostname = (
                "bridge" if isinstance(child, BridgeCommand) else (child.network and child.network.hostname) or name
            )
            self._network.surroundings(name, container, around, hostname)
        try:
            started = launch(container, (0 if interactive else None, said or 1, said or 2), around)
        except (LaunchFailed, OSError):
            os.close(ours)
            raise
        finally:
            os.close(line)
            if said is not None:
                os.close(said)
            if plan["socket"] is not None:
                os.close(plan["socket"])
        self._children[name] = _Child(name, started, ours, output)

    def _wait(self) -> None:
        """Wait for the next event and handle it."""
        poll = select.poll()
        poll.register(self._woken, select.POLLIN)
        outputs = {child.output: child for child in self._children.values() if child.output is not None}
        for fd in outputs:
            poll.register(fd, select.POLLIN)
        if self._network is not None:
            poll.register(self._network.question, select.POLLIN)
        left_s = None if self._kill_at is None else max(0.0, self._kill_at - time.monotonic())
        for fd, _ in poll.poll(None if left_s is None else left_s * 1000 + 1):
            if fd in outputs:
                self._relay(outputs[fd])
            elif self._network is not None and fd == self._network.question:
                self._network.obey()
            else:
                with contextlib.suppress(BlockingIOError):
                    os.read(self._woken, BLOCK_BYTES)
        self._collect()
        while self._signals:
            self._handle_signal(self._signals.pop(0))
        if self._kill_at is not None and time.monotonic() >= self._kill_at and self._children:
            self._kill_at = None
            self._report(
                f"still running after {self._command.kill_unresponsive_after:g} s, killed: {', '.join(self._children)}"
            )
            self._end_all(signal.SIGKILL)

    def _handle_signal(self, number: int) -> None:
        if number == signal.SIGCHLD:
            return
        if number == signal.SIGTSTP:
            for child in self._children.values():
                self._send(child, signal.SIGTSTP)
            os.kill(os.getpid(), signal.SIGSTOP)
            for child in self._children.values():
                self._send(child, signal.SIGCONT)
            return
        if self._ending.status is None:
            self._ending.status = 128 + number
            self._end_all(number if number == signal.SIGINT else signal.SIGTERM)
        else:
            self._end_all(signal.SIGKILL)

    def _end_all(self, number: int) -> None:
        for child in self._children.values():
            self._send(child, number)
        if number != signal.SIGKILL and self._kill_at is None:
            self._kill_at = time.monotonic() + self._command.kill_unresponsive_after

    @staticmethod
    def _send(child: _Child, number: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            signal.pidfd_send_signal(child.started.pidfd, number)

    def _collect(self) -> None:
        """Reap exited children and apply the exit policy."""
        for child in list(self._children.values()):
            ended, status = os.waitpid(child.started.pid, os.WNOHANG)
            if not ended:
                continue
            code = os.waitstatus_to_exitcode(status)
            if code < 0:
                end_holders(child.line)
                code = 128 - code
            while child.output is not None:
                self._relay(child)
            self._forget(child)
            by_itself = self._ending.status is None
            self._ending.ended(child.name, code)
            if by_itself:
                how = f"was killed by signal {code - 128}" if code > 128 else f"exited with status {code}"
                self._report(f"`{child.name}` {how}")
                if self._ending.status is not None and self._children:
                    self._end_all(signal.SIGTERM)

    def _forget(self, child: _Child) -> None:
        os.close(child.line)
        os.close(child.started.pidfd)
        if child.output is not None:
            os.close(child.output)
        del self._children[child.name]

    def _relay(self, child: _Child) -> None:
        """Relay complete lines, prefixed with the child's name."""
        assert child.output is not None
        block = os.read(child.output, BLOCK_BYTES)
        *lines, child.rest = (child.rest + block).split(b"\n")
        if not block:
            os.close(child.output)
            child.output = None
            lines += [child.rest] if child.rest else []
        sys.stdout.buffer.write(b"".join(b"%s: %s\n" % (child.name.encode(), line) for line in lines))
        sys.stdout.flush()

    @staticmethod
    def _report(text: str) -> None:
        if not is_quiet():
            print(f"vagga: {text}", file=sys.stderr, flush=True)
