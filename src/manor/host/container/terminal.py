"""Job control for a terminal that a container shares directly with its caller.

The program's process group is in the foreground, so Ctrl-C and Ctrl-Z reach only it. To the shell, caller and program
must look like one job: when the program is suspended the caller suspends itself, and `fg` hands the terminal back.
vagga's warm start imports this module, so it may import only cheap modules.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # `signal` costs 4 ms
import os
import termios

from manor.host.container.launch import Container


def is_ours() -> bool:
    """Whether stdin, stdout and stderr are one terminal, with our process group in the foreground."""
    try:
        names = {os.ttyname(fd) for fd in (0, 1, 2)}
        return len(names) == 1 and os.tcgetpgrp(0) == os.getpgrp()
    except OSError:
        return False


class SharedTerminal:
    """Saves and restores the terminal around a container's run. SIGTTOU must be blocked or ignored meanwhile."""

    def __init__(self) -> None:
        self._modes = termios.tcgetattr(0)

    def follow(self, container: Container) -> bool:
        """Handle a readable report pipe: suspend along with the program, and resume it when we are resumed.

        Returns False once the program has exited.
        """
        if not os.read(container.report, 1):
            return False
        # While the job is stopped the terminal is as it was before; then the program finds it as it left it.
        holder, modes = os.tcgetpgrp(0), termios.tcgetattr(0)
        self.give_back()
        before = _signal.signal(_signal.SIGTSTP, _signal.SIG_IGN)
        os.killpg(0, _signal.SIGTSTP)  # others of the job, such as the script that has called us
        os.kill(os.getpid(), _signal.SIGSTOP)
        _signal.signal(_signal.SIGTSTP, before)
        if os.tcgetpgrp(0) == os.getpgrp():  # `fg`, not `bg`
            os.tcsetpgrp(0, holder)
            termios.tcsetattr(0, termios.TCSADRAIN, modes)
        try:
            _signal.pidfd_send_signal(container.pidfd, _signal.SIGCONT)
        except ProcessLookupError:
            pass
        return True

    def give_back(self) -> None:
        """Restore the terminal's foreground process group and modes."""
        try:
            os.tcsetpgrp(0, os.getpgrp())
            termios.tcsetattr(0, termios.TCSADRAIN, self._modes)
        except (OSError, termios.error):  # the terminal is gone, or we are a background job
            pass
