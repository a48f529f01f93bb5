"""One list of what the harness did and what all nodes logged. The nodes share this machine's clock."""

import threading
import time
from datetime import UTC, datetime


def clock(at):
    return datetime.fromtimestamp(at, UTC).strftime("%H:%M:%S.%f")[:-4]


class Timeline:
    def __init__(self, path):
        self.path = path
        self._events = []
        self._lock = threading.Lock()
        path.write_text("")

    def add(self, source, text, at=None):
        event = (at or time.time(), source, text)
        with self._lock, open(self.path, "a") as file:
            self._events.append(event)
            print(self._format(event), file=file)

    def since(self, at):
        """Return (time, source, text) in order."""
        with self._lock:
            return sorted((event for event in self._events if event[0] >= at), key=lambda event: event[0])

    def excerpt(self, start, end):
        return "\n".join(self._format(event) for event in self.since(start) if event[0] <= end)

    @staticmethod
    def _format(event):
        return f"{clock(event[0])} {event[1]:<16} {event[2]}"
