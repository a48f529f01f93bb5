"""`manor up -d`: a local run that outlives its command, and the files through which later commands find it.

The run writes `state.json` on every change, the services' output to `output`, and its own messages to `messages`.
"""

from __future__ import annotations

import contextlib
import os
import re
import select
import signal
import sys
import time
from collections.abc import Callable, Collection, Generator, Iterator
from pathlib import Path
from typing import Final, Literal

import msgspec

from manor.config.errors import ManorError
from manor.deploy.compose.local.channel import protocol_version
from manor.host.kernel import process
from manor.host.kernel.files import write_whole

POLL_S: Final = 0.1
_AWAITED: Final = {"waiting": "start", "starting": "become healthy"}

State = Literal["waiting", "starting", "running", "unhealthy", "restarting", "completed", "failed", "stopped"]


class LocalService(msgspec.Struct, kw_only=True):
    """The state of a service in a background run.

    `waiting`: for its dependencies. `starting`: for its first health check.
    """

    service: str
    state: State = "waiting"
    published: list[str] = []

    @property
    def has_exited(self) -> bool:
        return self.state in ("completed", "failed", "stopped")


class RunState(msgspec.Struct, kw_only=True):
    pid: int
    start_time: int
    boot_id: str
    services: dict[str, LocalService]
    is_stopping: bool = False
    not_started: set[str] = set()  # services that a later `manor up -d` could not start
    scratch: str = ""  # the private directory with the supervisor's socket
    protocol: str = ""


class BackgroundRun:
    """The background run of one project, whether or not there is one. Raises ManorError for an invalid name."""

    def __init__(self, project_name: str) -> None:
        if not re.fullmatch("[a-z0-9][a-z0-9_-]*", project_name):  # it becomes part of paths that are deleted
            raise ManorError(f"`{project_name}` is not a project name; use lowercase letters, digits, `-` and `_`")
        self.project_name = project_name
        home = Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local/state")
        self._directory = home.absolute() / "manor/up" / project_name
        self.output, self.messages = self._directory / "output", self._directory / "messages"
        self._own: RunState | None = None
        self._until_healthy = False
        self._announced: set[tuple[str, State]] = set()

    def state(self) -> RunState | None:
        """Return what the run last wrote, also after it has ended. None after `stop`."""
        try:
            return msgspec.json.decode((self._directory / "state.json").read_bytes(), type=RunState)
        except (OSError, msgspec.MsgspecError):
            return None

    def is_running(self) -> bool:
        state = self.state()
        if state is None or state.boot_id != process.boot_id():
            return False
        try:
            return process.start_time(state.pid) == state.start_time and process.state(state.pid) != "Z"
        except ProcessLookupError:
            return False

    def live_services(self) -> list[str]:
        """Return the services that run, or are about to."""
        state = self.state()
        if state is None or not self.is_running():
            return []
        return [name for name, service in state.services.items() if not service.has_exited]

    def stop(self) -> None:
        """Stop the services in order, wait for that, and forget the run."""
        state = self.state()
        if state is not None:
            with contextlib.suppress(ProcessLookupError), open(os.pidfd_open(state.pid), "rb", 0) as pidfd:
                if self.is_running():
                    signal.pidfd_send_signal(pidfd.fileno(), signal.SIGTERM)
                    select.select([pidfd], [], [])
        for path in (self._directory / "state.json", self.output, self.messages):
            path.unlink(missing_ok=True)

    def start(self, run: Callable[[], int], *, until_healthy: bool) -> int:
        """Call `run` in a child process, which calls `detach` once it has built the images. Returns an exit status.

        Returns when all services have started, or are healthy, or when the run has ended.
        If an earlier run is alive, `run` either stops it before `detach`, or updates it and calls `await_update`.
        """
        if not self.is_running():
            self.stop()
        self._until_healthy = until_healthy
        earlier = self.state()
        sys.stdout.flush()
        child = os.fork()
        if child == 0:
            _exit_with(run)
        with contextlib.closing(follow_file(self.messages)) as messages:
            while True:
                ended, status = os.waitpid(child, os.WNOHANG)
                state = self.state()
                if earlier is not None and (state is None or state.pid == earlier.pid):
                    state = None
                else:
                    sys.stderr.write(next(messages).decode(errors="replace"))
                if ended:
                    code = os.waitstatus_to_exitcode(status)
                    return code if code >= 0 else 128 - code
                result = self._start_status(state)
                if result is not None:
                    return result
                time.sleep(POLL_S)

    def await_update(self, names: Collection[str], messages: Iterator[bytes]) -> int:
        """Wait as `start` does for the named services of a run that was alive already, and return an exit status."""
        while True:
            is_running = self.is_running()
            state = self.state()
            sys.stderr.write(next(messages).decode(errors="replace"))
            if state is None:
                return 1
            state.services = {name: service for name, service in state.services.items() if name in names}
            if not is_running:
                return int(any(service.state != "completed" for service in state.services.values()))
            result = self._start_status(state)
            if result is not None:
                return result
            time.sleep(POLL_S)

    def _start_status(self, state: RunState | None) -> int | None:
        """Return the exit status of `manor up -d`, or None while it has to wait. With `--wait`, says once for what."""
        if state is None or state.is_stopping:  # a run that gives up says why, and exits
            return None
        states = {service.state for service in state.services.values()}
        if not self._until_healthy:
            if "waiting" in states:
                return None
            return 0 if state.not_started.isdisjoint(state.services) else 1
        if not states.isdisjoint(("unhealthy", "restarting", "failed")):
            return 1
        pending = {(name, service.state) for name, service in state.services.items() if service.state in _AWAITED}
        for name, service_state in sorted(pending - self._announced):
            print(f"manor up: waiting for {name} to {_AWAITED[service_state]}", file=sys.stderr)
        self._announced |= pending
        return None if pending else 0

    def detach(self, services: list[LocalService], scratch: Path | None = None) -> None:
        """In the run's own process: leave the terminal, and write to the files from now on."""
        self._directory.mkdir(0o700, parents=True, exist_ok=True)
        sys.stdout.flush()
        os.setsid()
        signal.signal(signal.SIGTERM, signal.SIG_DFL)  # `stop` needs it, even if the caller ignores it
        for number, path, mode in ((0, os.devnull, "rb"), (1, self.output, "wb"), (2, self.messages, "wb")):
            with open(path, mode) as file:
                os.dup2(file.fileno(), number)
        self._own = RunState(
            pid=os.getpid(),
            start_time=process.start_time(os.getpid()),
            boot_id=process.boot_id(),
            services={service.service: service for service in services},
            scratch=str(scratch or ""),
            protocol=protocol_version(),
        )
        self._save()

    def record(self, name: str, state: State) -> None:
        """In the run's own process: publish a service's new state."""
        assert self._own is not None
        if self._own.services[name].state == state:
            return
        self._own.services[name].state = state
        with contextlib.suppress(OSError):  # a full disk must not stop the services
            self._save()

    def record_services(self, *, added: Collection[LocalService] = (), removed: Collection[str] = ()) -> None:
        """In the run's own process: publish an update."""
        assert self._own is not None
        kept = {name: service for name, service in self._own.services.items() if name not in removed}
        self._own.services = kept | {service.service: service for service in added}
        self._own.not_started.difference_update(removed)
        self._save()

    def record_not_started(self, name: str) -> None:
        """In the run's own process: note a failed start, which the next `record` publishes."""
        assert self._own is not None
        self._own.not_started.add(name)

    def record_stopping(self) -> None:
        """In the run's own process: publish that all services are about to stop."""
        assert self._own is not None
        self._own.is_stopping = True
        with contextlib.suppress(OSError):
            self._save()

    def _save(self) -> None:
        write_whole(self._directory / "state.json", msgspec.json.encode(self._own), mode=0o600)


def follow_file(path: Path) -> Generator[bytes, None, None]:
    """Yield what was appended since the last time, which may be nothing. The file need not exist yet."""
    while not path.exists():
        yield b""
    with open(path, "rb") as file:
        while True:
            yield file.read()


def _exit_with(run: Callable[[], int]) -> None:
    """Call `run` in a forked child and exit with its status, so that it never returns into the parent's stack."""
    status = 1
    try:
        status = run()
    except KeyboardInterrupt:
        status = 128 + signal.SIGINT
    except BaseException:
        sys.excepthook(*sys.exc_info())
    finally:
        with contextlib.suppress(OSError):
            sys.stdout.flush()
        os._exit(status)
