"""Call a function in a child process, which can be stopped at any moment, with all that it has started."""

from __future__ import annotations

import contextlib
import os
import signal
import traceback
from collections.abc import Callable

from manor.host.kernel.process import set_parent_death_signal


class ForkedCall:
    """The child dies with its parent. The caller must call `close`."""

    def __init__(self, function: Callable[[], bytes | None]) -> None:
        self._output = os.memfd_create("output")
        self.pid = os.fork()
        if self.pid == 0:
            try:
                os.setpgid(0, 0)
                set_parent_death_signal(signal.SIGKILL)
                os.write(self._output, function() or b"")
            except Exception:
                traceback.print_exc()
            finally:
                os._exit(0)
        with contextlib.suppress(OSError):  # whichever of the two comes first
            os.setpgid(self.pid, self.pid)

    def output(self) -> bytes | None:
        """Return what the function has returned, or None while it runs. It is empty if the function did not return."""
        if os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None:
            return None
        return os.pread(self._output, os.fstat(self._output).st_size, 0)

    def close(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.pid, signal.SIGKILL)
        os.waitpid(self.pid, 0)
        os.close(self._output)
