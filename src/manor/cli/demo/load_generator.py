"""An HTTP client for the example site, and a load generator that is bounded in rate and duration."""

from __future__ import annotations

import http.client
import http.cookies
import json
import re
import threading
import time
import urllib.parse
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

from manor.config.errors import ManorError

BALANCER_PORT = 8000
REQUEST_TIMEOUT_S = 30.0
PAGE_BYTES_MAX = 1 << 20
LOAD_THREADS = 8
RECENT_MAX = 4_000
RECENT_S = 5.0
FAILURES_KEPT = 20
_TOKEN = re.compile(r'name="csrfmiddlewaretoken" value="([^"]+)"')


class SiteFailed(ManorError):
    """A request to the site failed."""


@dataclass(frozen=True, slots=True)
class Answer:
    status: int
    headers: http.client.HTTPMessage
    text: str


def ask(host: str, path: str, *, body: dict[str, str] | None = None, cookie: str = "") -> Answer:
    """One request through the balancer of one node; redirects are not followed.

    Raises:
        SiteFailed: no connection, or no whole answer in REQUEST_TIMEOUT_S.
    """
    connection = http.client.HTTPConnection(host, BALANCER_PORT, timeout=REQUEST_TIMEOUT_S)
    try:
        if body is None:
            connection.request("GET", path, headers={"Cookie": cookie} if cookie else {})
        else:
            headers = {"Cookie": cookie, "Content-Type": "application/x-www-form-urlencoded"}
            connection.request("POST", path, urllib.parse.urlencode(body), headers)
        response = connection.getresponse()
        text = response.read(PAGE_BYTES_MAX).decode(errors="replace")
        return Answer(response.status, response.headers, text)
    except (OSError, http.client.HTTPException) as error:
        raise SiteFailed(f"http://{host}:{BALANCER_PORT}{path}: {str(error) or type(error).__name__}") from error
    finally:
        connection.close()


def read_book(host: str) -> str:
    """The guest book's page."""
    answer = ask(host, "/")
    if answer.status != 200:
        raise SiteFailed(f"http://{host}:{BALANCER_PORT}/: status {answer.status}")
    return answer.text


def sign_book(host: str, name: str, text: str) -> None:
    """Write an entry as a browser would: fetch the form, send it back with its token and cookie."""
    form = ask(host, "/")
    token = _TOKEN.search(form.text)
    if form.status != 200 or token is None:
        raise SiteFailed(f"http://{host}:{BALANCER_PORT}/: status {form.status}, no form in the page")
    jar = http.cookies.SimpleCookie("; ".join(form.headers.get_all("Set-Cookie") or []))
    cookie = f"csrftoken={jar['csrftoken'].value}"
    body = {"csrfmiddlewaretoken": token[1], "name": name, "text": text}
    answer = ask(host, "/", body=body, cookie=cookie)
    if answer.status != 302:
        raise SiteFailed(f"http://{host}:{BALANCER_PORT}/: status {answer.status} to a new entry, 302 expected")


def fetch_whoami(host: str) -> dict[str, str | int]:
    """Request /whoami: the node, instance, worker and version that served it, and the visit count."""
    answer = ask(host, "/whoami")
    if answer.status != 200:
        raise SiteFailed(f"http://{host}:{BALANCER_PORT}/whoami: status {answer.status}")
    told: dict[str, str | int] = json.loads(answer.text)
    return told


@dataclass(slots=True)
class Tally:
    """The results of a load run. Read them after `SteadyLoad.stop`."""

    requests: int = 0
    failed: int = 0
    slowest_s: float = 0.0
    failures: list[str] = field(default_factory=list)
    versions: set[str] = field(default_factory=set)
    instances: set[str] = field(default_factory=set)


class SteadyLoad:
    """Send `rate` requests per second, round-robin over the hosts, until stopped or for `seconds_max`.

    Args:
        alive: returns the hosts to use at the moment (default: all).
    """

    def __init__(
        self, hosts: list[str], *, rate: float, seconds_max: float, alive: Callable[[], list[str]] | None = None
    ) -> None:
        self.tally = Tally()
        self.rate = rate  # may be changed while it runs
        self._hosts = hosts
        self._alive = alive
        self._ends_at = time.monotonic() + seconds_max
        self._stopped = threading.Event()
        self._lock = threading.Lock()
        self._recent: deque[tuple[float, float, bool]] = deque(maxlen=RECENT_MAX)  # when, how long, failed
        self._threads = [threading.Thread(target=self._visit, args=(number,)) for number in range(LOAD_THREADS)]

    def __enter__(self) -> SteadyLoad:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def stop(self) -> Tally:
        self._stopped.set()
        for thread in self._threads:
            thread.join()
        return self.tally

    def recent(self) -> dict[str, float | None]:
        """Return recent successes and failures per second, and the median latency in ms."""
        since = time.monotonic() - RECENT_S
        with self._lock:
            seen = [(took, failed) for at, took, failed in self._recent if at > since]
        times = sorted(took for took, failed in seen if not failed)
        latency = round(times[len(times) // 2] * 1000, 1) if times else None
        failures = sum(failed for _, failed in seen)
        return {"done": len(times) / RECENT_S, "failed": failures / RECENT_S, "latency": latency}

    def _visit(self, turn: int) -> None:
        due = time.monotonic() + LOAD_THREADS / self.rate * turn / LOAD_THREADS
        while not self._stopped.wait(max(0.0, due - time.monotonic())):
            if time.monotonic() > self._ends_at:
                return
            hosts = self._alive() if self._alive is not None else self._hosts
            if hosts:
                self._ask_once(hosts[turn % len(hosts)])
            turn += 1
            pause_s = LOAD_THREADS / self.rate
            due = max(due + pause_s, time.monotonic() - pause_s)

    def _ask_once(self, host: str) -> None:
        began = time.monotonic()
        told: dict[str, str | int] = {}
        failure = ""
        try:
            told = fetch_whoami(host)
        except (SiteFailed, ValueError) as error:
            failure = str(error)
        took_s = time.monotonic() - began
        with self._lock:
            self._recent.append((time.monotonic(), took_s, bool(failure)))
            self.tally.requests += 1
            self.tally.slowest_s = max(self.tally.slowest_s, took_s)
            if failure:
                self.tally.failed += 1
                if len(self.tally.failures) < FAILURES_KEPT:
                    self.tally.failures.append(failure)
            else:
                self.tally.versions.add(str(told["version"]))
                self.tally.instances.add(f"{told['node']} {told['instance']}")
