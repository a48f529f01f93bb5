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
from collections.abc import Callable, Generator
from pathlib import Path
from typing import Final, Literal

import msgspec

from manor.config.errors import ManorError
from manor.kernel import process
from manor.kernel.files import write_whole

POLL_S: Final = 0.1

State = Literal["waiting", "starting", "running", "unhealthy", "restarting", "completed", "failed", "stopped"]


class LocalService(msgspec.Struct, kw_only=True):
    """`waiting`: for its dependencies. `starting`: for its first health check."""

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
    fingerprints: dict[str, str] = {}  # of each service's image and configuration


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

    def state(self) -> RunState | None:
        """What the run last wrote, also after it has ended. None after `stop`."""
        try:
            return msgspec.json.decode((self._directory / "state.json").read_bytes(), type=RunState)
        except (OSError, msgspec.MsgspecError):
            return None

    def is_running(self) -> bool:
        if (state := self.state()) is None or state.boot_id != process.boot_id():
            return False
        try:
            return process.start_time(state.pid) == state.start_time and process.state(state.pid) != "Z"
        except ProcessLookupError:
            return False

    def live_services(self) -> list[str]:
        """The services that run, or are about to."""
        if (state := self.state()) is None or not self.is_running():
            return []
        return [name for name, service in state.services.items() if not service.has_exited]

    def is_current(self, fingerprints: dict[str, str]) -> bool:
        """Whether exactly these services run, unchanged, and none of them or their jobs needs another start."""
        if (state := self.state()) is None or state.is_stopping or not self.is_running():
            return False
        is_up = all(service.state in ("waiting", "starting", "running") for service in state.services.values())
        return is_up and state.fingerprints == fingerprints

    def stop(self) -> None:
        """Stop the services in order, wait for that, and forget the run."""
        if (state := self.state()) is not None:
            with contextlib.suppress(ProcessLookupError), open(os.pidfd_open(state.pid), "rb", 0) as pidfd:
                if self.is_running():
                    signal.pidfd_send_signal(pidfd.fileno(), signal.SIGTERM)
                    select.select([pidfd], [], [])
        for path in (self._directory / "state.json", self.output, self.messages):
            path.unlink(missing_ok=True)

    def start(self, run: Callable[[], int], *, until_healthy: bool) -> int:
        """Call `run` in a child process, which calls `detach` once it has built the images. Returns an exit status.

        Returns when all services have started, or are healthy, or when the run has ended.
        If an earlier run is alive, `run` either stops it before `detach`, or returns 0 to keep it.
        """
        if not self.is_running():
            self.stop()
        earlier = self.state()
        sys.stdout.flush()
        if (child := os.fork()) == 0:
            _exit_with(run)
        with contextlib.closing(follow_file(self.messages)) as messages:
            while True:
                ended, status = os.waitpid(child, os.WNOHANG)
                state = self.state()
                if earlier is not None and (state is None or state.pid == earlier.pid):
                    if ended and status == 0:
                        return self._await_kept_run(until_healthy=until_healthy)
                    state = None
                else:
                    sys.stderr.write(next(messages).decode(errors="replace"))
                if ended:
                    return code if (code := os.waitstatus_to_exitcode(status)) >= 0 else 128 - code
                if (result := _start_status(state, until_healthy=until_healthy)) is not None:
                    return result
                time.sleep(POLL_S)

    def _await_kept_run(self, *, until_healthy: bool) -> int:
        while self.is_running():
            if (result := _start_status(self.state(), until_healthy=until_healthy)) is not None:
                return result
            time.sleep(POLL_S)
        state = self.state()
        return int(state is None or any(service.state != "completed" for service in state.services.values()))

    def detach(self, services: list[LocalService], fingerprints: dict[str, str] | None = None) -> None:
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
            fingerprints=fingerprints or {},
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

    def record_stopping(self) -> None:
        """In the run's own process: publish that all services are about to stop."""
        assert self._own is not None
        self._own.is_stopping = True
        with contextlib.suppress(OSError):
            self._save()

    def _save(self) -> None:
        write_whole(self._directory / "state.json", msgspec.json.encode(self._own), mode=0o600)


def _start_status(state: RunState | None, *, until_healthy: bool) -> int | None:
    """The exit status of `manor up -d`, or None while it has to wait."""
    if state is None or state.is_stopping:  # a run that gives up says why, and exits
        return None
    states = {service.state for service in state.services.values()}
    if until_healthy and not states.isdisjoint(("unhealthy", "restarting", "failed")):
        return 1
    pending = ("waiting", "starting") if until_healthy else ("waiting",)
    return 0 if states.isdisjoint(pending) else None


def follow_file(path: Path) -> Generator[bytes, None, None]:
    """Yield what was appended since the last time, which may be nothing. The file need not exist yet."""
    while not path.exists():
        yield b""
    with open(path, "rb") as file:
        while True:
            yield file.read()


def _exit_with(run: Callable[[], int]) -> None:
    """Never return into the parent's stack."""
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
