"""stepped_agent.py SOCKET [FLAG...]: cantal-agent, with a scan clock that another process advances."""

from __future__ import annotations

import socket
import sys
import threading

from manor.cantal import agent, clocks

INTERVAL_MS = 2_000


class SteppedClocks(clocks.RealClocks):
    """Skips all waiting. Before each scan it sends the time and waits for one byte."""

    def __init__(self) -> None:
        self._now_ms = super().wall_ms()
        self._socket = socket.socket(socket.AF_UNIX)
        self._socket.connect(sys.argv[1])

    def wall_ms(self) -> int:
        return self._now_ms

    boot_ms = wall_ms

    def wait(self, until: threading.Event, ms: int) -> bool:
        self._now_ms += ms
        if self._now_ms % INTERVAL_MS == 0:
            self._socket.send(self._now_ms.to_bytes(8))
            self._socket.recv(1)
        return until.is_set()


if __name__ == "__main__":
    clocks.RealClocks = SteppedClocks
    sys.exit(agent.main(sys.argv[2:]))
