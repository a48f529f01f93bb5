"""`lithos_cmd --detach`: go to the background once the container runs."""

from __future__ import annotations

import os
from collections.abc import Callable


def fork_to_background() -> Callable[[], None]:
    """Return in a child with its own session. The parent exits with 0 when the child calls the returned function.

    Until then the child keeps the standard streams, and if it exits, the parent fails too.
    """
    reading, writing = os.pipe()
    if child := os.fork():
        os.close(writing)
        os._exit(0 if os.read(reading, 1) else os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) or 1)
    os.close(reading)
    os.setsid()

    def detach() -> None:
        with open(os.devnull, "r+b") as null:
            for fd in (0, 1, 2):
                os.dup2(null.fileno(), fd)
        os.write(writing, b"\0")
        os.close(writing)

    return detach
