"""Run a function in a child process, so that the worker goes on reporting, and can stop it with all that it started."""

from __future__ import annotations

import contextlib
import os
import signal
import traceback
from collections.abc import Callable

import msgspec

from manor.kernel.process import set_parent_death_signal
from manor.volumes.operation import Progress


class Task:
    def __init__(self, function: Callable[[], Progress | None]) -> None:
        self._result = os.memfd_create("result")
        self._pid = os.fork()
        if self._pid == 0:
            try:
                os.setpgid(0, 0)
                set_parent_death_signal(signal.SIGKILL)
                os.write(self._result, msgspec.json.encode(_call(function)))
            finally:
                os._exit(0)
        with contextlib.suppress(OSError):  # whichever of the two comes first
            os.setpgid(self._pid, self._pid)

    def result(self) -> Progress | None:
        """Return the task's result, or None while it runs."""
        if os.waitid(os.P_PID, self._pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None:
            return None
        written = os.pread(self._result, os.fstat(self._result).st_size, 0)
        return msgspec.json.decode(written, type=Progress) if written else Progress(error="its process was killed")

    def close(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._pid, signal.SIGKILL)
        os.waitpid(self._pid, 0)
        os.close(self._result)


def _call(function: Callable[[], Progress | None]) -> Progress:
    try:
        return function() or Progress()
    except Exception as error:
        traceback.print_exc()
        return Progress(error=str(error).encode(errors="replace").decode()[:1000] or type(error).__name__)
