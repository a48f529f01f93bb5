"""Run local services in dependency order, with health checks, restart policies, prefixed logs and graceful shutdown.

This is Compose's policy for vagga's foreground supervisor. Dependents wait on futures for Compose's three
conditions. Shutdown goes in reverse order: a service is signalled once its dependents have stopped.
"""

from __future__ import annotations

import asyncio
import contextlib
import graphlib
import math
import os
import signal
import socket
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final

from manor.deploy.compose.local.background import BackgroundRun, State
from manor.deploy.compose.local.network import Namespaces
from manor.host.container.accounts import UnknownAccount
from manor.host.container.launch import WITH_INIT, LaunchFailed, LaunchOptions
from manor.host.container.pid_one import discards_signal
from manor.host.kernel.process import children
from manor.host.lithos_files.container import Hook
from manor.lithos.instance.container_exec import ANSWER_BYTES_MAX, MAIN_ENVIRON, request_exec
from manor.lithos.instance.hook_exec import EXITS_WITHIN_S, describe_result, may_be_cut_short, start_hook
from manor.lithos.instance.open_ports import describe_open_ports
from manor.vagga.run.supervisor import NOT_STARTED, Child, ForegroundSupervisor
from manor.vagga.warm_start import runner

if TYPE_CHECKING:
    from manor.vagga.warm_start.runner import CommandPlan

STARTED = "service_started"
HEALTHY = "service_healthy"
COMPLETED = "service_completed_successfully"
UNMET: Final = {STARTED: "did not start", HEALTHY: "is not healthy", COMPLETED: "did not complete successfully"}
RESTART_DELAY_MAX_S: Final = 10.0
LINE_BYTES_MAX: Final = 1 << 16


@dataclass(frozen=True)
class HealthCheck:
    """A command that is run in the container with Docker's timing. Dependents wait for its first verdict."""

    command: list[str]
    interval_s: float
    timeout_s: float
    deadline_s: float = math.inf
    # Failures do not count during the start period.
    start_period_s: float = 0.0
    start_interval_s: float = 5.0
    failures: int = 3


@dataclass(frozen=True)
class _HookFailure:
    hook: Hook
    result: bytes | Exception

    def __str__(self) -> str:
        return str(describe_result(self.hook, self.result))


@dataclass(frozen=True)
class Hooks:
    post_start: Sequence[Hook] = ()
    pre_stop: Sequence[Hook] = ()
    pre_stop_timeout_s: float = 0.0


@dataclass(frozen=True, kw_only=True)
class Process:
    """A container to run in the network of `service`, or the machine's if that has none.

    `depends_on` maps other processes to conditions, and `optional` names those with `required: false`.
    With `init`, a minimal init is PID 1 instead of the command. With `kill_if_unhandled`, a PID 1 that has no handler
    for its stop signal is killed without the grace period. The users of hooks are looked up in the image at `root`,
    and keep the HOME of the image or service if that `sets_home`.
    """

    name: str
    service: str
    plan: CommandPlan
    depends_on: dict[str, str]
    optional: frozenset[str] = frozenset()
    health_check: HealthCheck | None = None
    restart: str = "no"
    stop_signal: int = signal.SIGTERM
    grace_s: float = 10.0
    init: bool = False
    kill_if_unhandled: bool = False
    hooks: Hooks = Hooks()
    root: Path = Path()
    sets_home: bool = False

    def restarts(self, status: int, count: int) -> bool:
        """Apply the restart policy to an exit, after `count` earlier restarts."""
        policy, _, limit = self.restart.partition(":")
        if policy == "on-failure":
            return status != 0 and not (limit.isdecimal() and count >= int(limit))
        return policy in ("always", "unless-stopped")


class Supervisor(ForegroundSupervisor):
    """Runs processes until all have exited, a dependency fails or a signal arrives. `scratch` holds their sockets."""

    line_bytes_max = LINE_BYTES_MAX

    def __init__(
        self,
        processes: Sequence[Process],
        namespaces: Namespaces,
        scratch: Path,
        background: BackgroundRun | None = None,
    ) -> None:
        super().__init__([process.name for process in processes])
        self._processes = {process.name: process for process in processes}
        self._namespaces = namespaces
        self._scratch = scratch
        self._background = background
        self._width = max(map(len, self._processes))
        self._conditions: dict[tuple[str, str], asyncio.Future[bool]] = {}
        # A hook may run until its container exits.
        self._hook_tasks: list[asyncio.Task[object]] = []
        self._states: dict[str, State] = {}
        self._removed: set[str] = set()
        self._was_updated = False

    async def run(self) -> int:
        """Run the processes. Return 0, 1 if a service failed, or 128 + N after signal N."""
        loop = asyncio.get_running_loop()
        self._conditions = {(name, condition): loop.create_future() for name in self._processes for condition in UNMET}
        return await super().run()

    def on_signal(self, number: int) -> None:
        if not self.stopping.is_set():
            self.stop(128 + number, "stopping; press Ctrl-C again to kill the services")
        elif number == signal.SIGINT:
            self.send(signal.SIGKILL)

    def stop(self, status: int, reason: str = "") -> None:
        if not self.stopping.is_set():
            super().stop(status)
            if self._background is not None:
                self._background.record_stopping()
            _report(reason)
            for name, condition in self._conditions:
                self._settle(name, condition, met=False)

    async def shut_down(self) -> None:
        await self._stop_all(list(self._processes.values()))

    async def remove(self, processes: Sequence[Process]) -> None:
        """Stop some processes and leave the others running.

        What waits for one of them goes on to wait for its replacement.
        """
        self._was_updated = True
        self._removed = {process.name for process in processes}
        for name in self._removed - self.running.keys():
            self.tasks[name].cancel()
        await self._stop_all(processes)
        for name in self._removed:
            del self._processes[name], self.tasks[name]
            self._states.pop(name, None)
        self._removed = set()

    def add(self, processes: Sequence[Process]) -> None:
        """Start more processes. They see the present health of their dependencies, not the first verdict."""
        for name, state in self._states.items():
            self._reopen(name, HEALTHY)
            if state not in ("starting", "restarting"):
                self._settle(name, HEALTHY, met=state == "running")
        for process in processes:
            self._processes[process.name] = process
            self._width = max(self._width, len(process.name))
            for condition in UNMET:
                self._reopen(process.name, condition)
            self.tasks[process.name] = task = asyncio.create_task(self.supervise(process.name))
            _keep_image(process, task)

    def fail_missing_dependencies(self) -> None:
        """End the wait for processes that were removed and not replaced."""
        for name, condition in self._conditions:
            if name not in self._processes:
                self._settle(name, condition, met=False)

    def _reopen(self, name: str, condition: str) -> None:
        if (name, condition) not in self._conditions or self._conditions[name, condition].done():
            self._conditions[name, condition] = asyncio.get_running_loop().create_future()

    def _fail_start(self, name: str, reason: str) -> None:
        """Handle a process that cannot start.

        The first `up` gives up as a whole. A later one must leave the other services running.
        """
        if not self._was_updated:
            self.stop(1, reason)
        elif not self.stopping.is_set() and self._background is not None:
            _report(reason)
            self._background.record_not_started(name)
            self._record(name, "failed")
            self.send(signal.SIGKILL, name)

    def _record(self, name: str, state: State) -> None:
        self._states[name] = state
        if self._background is not None:
            self._background.record(name, state)

    def _settle(self, name: str, condition: str, *, met: bool) -> None:
        if not (future := self._conditions[name, condition]).done():
            future.set_result(met)

    async def supervise(self, name: str) -> None:
        process = self._processes[name]
        for dependency, condition in process.depends_on.items():
            if not await asyncio.shield(self._conditions[dependency, condition]) and dependency not in process.optional:
                self._fail_start(process.name, f"cannot start {process.name}: {dependency} {UNMET[condition]}")
                break
        status = NOT_STARTED
        restarts = 0
        while not self.stopping.is_set() and self._states.get(name) != "failed":
            try:
                status = await self._run_container(process)
            except (LaunchFailed, OSError) as error:
                self._fail_start(process.name, f"{process.name}: {runner.explain_launch_error(error, [process.plan])}")
                self._record(name, "failed")
                break
            _report(f"{process.name} exited with status {status}")
            if name in self._removed:
                return
            if self._states.get(name) == "failed":
                break
            if self.stopping.is_set():
                self._record(name, "stopped")
                break
            if not process.restarts(status, restarts):
                self._record(name, "failed" if status else "completed")
                break
            self._record(name, "restarting")
            restarts += 1
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self.stopping.wait(), min(restarts / 2, RESTART_DELAY_MAX_S))
        self.status = self.status or int(status != 0)
        for condition in UNMET:
            self._settle(process.name, condition, met=condition == COMPLETED and status == 0)

    async def _run_container(self, process: Process) -> int:
        plan = process.plan
        name = process.name
        container = runner.prepared(plan, (), "", ())
        container["environment"] = [f"{key}={value}" for key, value in runner.environment(plan, {}).items()]
        container["umask"] = 0o022
        container["argv"] = [*(WITH_INIT if process.init else ()), *container["argv"]]
        prefix = f"{name:{self._width}} | "
        with contextlib.ExitStack() as held:
            with contextlib.ExitStack() as passed:
                network = self._namespaces.networks.get(process.service)
                control = self._listen(name, passed)
                options = LaunchOptions(joins=self._namespaces.user, network=network, control=control)
                child = Child(name=name, plan=plan, container=container, options=options, prefix=prefix)
                exited = held.enter_context(self.start(child))
            if process.hooks.post_start and not await self._post_start(process, exited):
                return await exited
            self._settle(name, STARTED, met=True)
            self._record(name, "running" if process.health_check is None else "starting")
            held.callback(asyncio.create_task(self._check_health(process)).cancel)
            return await exited

    async def _post_start(self, process: Process, exited: asyncio.Task[int]) -> bool:
        """Run the `post_start` hooks, and return whether the service has started.

        As in Compose, a hook that fails ends `up`.
        """
        self._record(process.name, "starting")
        failure = await self._run_hooks(process, process.hooks.post_start)
        if failure is None:
            return True
        if may_be_cut_short(failure.result):
            await asyncio.wait([exited], timeout=EXITS_WITHIN_S)
            if exited.done():
                return True
        self._fail_start(process.name, f"{process.name}: post_start hook {failure}")
        return False

    async def _pre_stop(self, process: Process) -> None:
        hooks = asyncio.create_task(self._run_hooks(process, process.hooks.pre_stop))
        self._hook_tasks.append(hooks)
        await asyncio.wait([hooks], timeout=process.hooks.pre_stop_timeout_s)
        failure = hooks.result() if hooks.done() else f"still runs after {process.hooks.pre_stop_timeout_s:g} s"
        if failure is not None:
            _report(f"{process.name}: pre_stop hook {failure}")

    async def _run_hooks(self, process: Process, hooks: Sequence[Hook]) -> _HookFailure | None:
        """Run hooks in order, and return the first failure."""
        reading, writing = os.pipe()
        relay = asyncio.create_task(self._relay(reading, f"{process.name:{self._width}} | "))
        relay.add_done_callback(lambda _: os.close(reading))
        self._hook_tasks = [*(task for task in self._hook_tasks if not task.done()), relay]
        files = self._scratch / f"{process.name}.run"
        with open(writing, "wb"):
            for hook in hooks:
                try:
                    with start_hook(hook, files, process.root, writing, keeps_home=process.sets_home) as connection:
                        response = await asyncio.get_running_loop().sock_recv(connection, ANSWER_BYTES_MAX)
                except (OSError, UnknownAccount) as error:
                    return _HookFailure(hook, error)
                if describe_result(hook, response):
                    return _HookFailure(hook, response)
        return None

    def _listen(self, name: str, stack: contextlib.ExitStack) -> int:
        """Create the socket on which the container's init accepts exec requests."""
        directory = self._scratch / f"{name}.run"
        directory.mkdir(exist_ok=True)
        (directory / "control").unlink(missing_ok=True)
        fd = os.open(directory, os.O_PATH)
        stack.callback(os.close, fd)
        listener = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
        # The socket is bound through the descriptor, because socket paths are limited to 107 bytes.
        listener.bind(f"/proc/self/fd/{fd}/control")
        listener.listen()
        return listener.fileno()

    async def _check_health(self, process: Process) -> None:
        check = process.health_check
        if check is None:
            return
        began = time.monotonic()
        failures = 0
        was_healthy = False

        def is_starting() -> bool:
            return not was_healthy and time.monotonic() - began < check.start_period_s

        while True:
            await asyncio.sleep(check.start_interval_s if is_starting() else check.interval_s)
            is_in_start_period = is_starting()
            if await self._passes(process.name, check):
                was_healthy = True
                failures = 0
                self._record(process.name, "running")
                self._settle(process.name, HEALTHY, met=True)
            elif not is_in_start_period:
                failures += 1
            if failures >= check.failures or time.monotonic() - began >= check.deadline_s:
                self._report_unhealthy(process)
                self._record(process.name, "unhealthy")
                self._settle(process.name, HEALTHY, met=False)

    def _report_unhealthy(self, process: Process) -> None:
        """Report the change to unhealthy, and where the container listens unless it has the machine's network."""
        if self._states.get(process.name) == "unhealthy":
            return
        message = f"{process.name} fails its health check"
        if process.service in self._namespaces.networks:
            message += f"; {describe_open_ports(self.running[process.name].pid)}"
        _report(message)

    async def _passes(self, name: str, check: HealthCheck) -> bool:
        with (
            # OSError includes TimeoutError.
            contextlib.suppress(OSError),
            open(os.devnull, "r+b") as null,
            request_exec(
                self._scratch / f"{name}.run", check.command, [MAIN_ENVIRON], [null.fileno()] * 3
            ) as connection,
        ):
            response = asyncio.get_running_loop().sock_recv(connection, ANSWER_BYTES_MAX)
            return (await asyncio.wait_for(response, check.timeout_s)).strip() == b"0"
        return False

    async def _stop_all(self, processes: Sequence[Process]) -> None:
        """Stop each process after its dependents among these, including indirect ones."""
        graph = {process.name: process.depends_on for process in processes}
        stops: dict[str, asyncio.Task[None]] = {}
        for name in reversed([*graphlib.TopologicalSorter(graph).static_order()]):
            if name in graph:
                dependents = [stop for other, stop in stops.items() if name in graph[other]]
                stops[name] = asyncio.create_task(self._stop_after(self._processes[name], self.tasks[name], dependents))
        await asyncio.gather(*stops.values())

    async def _stop_after(
        self, process: Process, task: asyncio.Task[None], dependents: list[asyncio.Task[None]]
    ) -> None:
        await asyncio.gather(*dependents)
        if process.hooks.pre_stop and process.name in self.running:
            await self._pre_stop(process)
        container = self.running.get(process.name)
        if container is not None and not (process.kill_if_unhandled and _is_deaf(container.pid, process.stop_signal)):
            self.send(process.stop_signal, process.name)
            await asyncio.wait([task], timeout=process.grace_s)
        self.send(signal.SIGKILL, process.name)
        await asyncio.wait([task])


def _keep_image(process: Process, task: asyncio.Task[None]) -> None:
    """Protect the image from garbage collection, also while the process waits to start or restart."""
    held = contextlib.ExitStack()
    task.add_done_callback(lambda _: held.close())
    for path in process.plan["in_use"]:
        held.callback(os.close, runner.lock_in_use(path))


def _is_deaf(bubblewrap: int, number: int) -> bool:
    """Return whether the main process, a child of bubblewrap's manor-init, would discard the signal."""
    try:
        return any(discards_signal(pid, number) for init in children(bubblewrap) for pid in children(init))
    except OSError:
        # The process has just exited.
        return False


def _report(text: str) -> None:
    # The terminal may be gone.
    with contextlib.suppress(OSError):
        print(f"manor up: {text}", file=sys.stderr, flush=True)
