"""A client that keeps sending requests while a test changes the server."""

import contextlib
import dataclasses
import http.client
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple


class FailedRequest(NamedTuple):
    error: Exception
    waited_s: float


@dataclasses.dataclass
class Traffic:
    """These lists grow while the client runs. `durations_s` has every request, also the failed ones."""

    responses: list = dataclasses.field(default_factory=list)
    failures: list[FailedRequest] = dataclasses.field(default_factory=list)
    durations_s: list[float] = dataclasses.field(default_factory=list)


@contextlib.contextmanager
def requesting(send, *, pause_s):
    """Call `send` again and again in a thread, and yield the `Traffic`. A failed request is never retried."""
    traffic, done = Traffic(), threading.Event()

    def keep_sending():
        while not done.wait(pause_s):
            started_at = time.monotonic()
            try:
                traffic.responses.append(send())
            except (OSError, http.client.HTTPException) as error:
                traffic.failures.append(FailedRequest(error, time.monotonic() - started_at))
            traffic.durations_s.append(time.monotonic() - started_at)

    with ThreadPoolExecutor(1) as pool:
        client = pool.submit(keep_sending)
        try:
            yield traffic
        finally:
            done.set()
        client.result()


def http_get(connection, path):
    """Return the body, and close the `HTTPConnection`. Raises OSError unless the status is 200."""
    with contextlib.closing(connection):
        connection.request("GET", path)
        response = connection.getresponse()
        body = response.read().decode()
    if response.status != 200:
        raise OSError(f"{connection.host}{path}: HTTP status {response.status}")
    return body
