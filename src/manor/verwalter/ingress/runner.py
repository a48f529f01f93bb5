"""manor-ingress.service: run nginx for as long as there is a plan, and turn its access log into request metrics.

It has a user of its own, so the process that faces the internet cannot read the cluster key, and it keeps serving while
verwalter restarts. Usage: python -m manor.verwalter.ingress.runner PLAN_DIR RUNTIME_DIR
"""

from __future__ import annotations

import collections
import contextlib
import errno
import hashlib
import os
import signal
import socket
import ssl
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Final

import msgspec
from prometheus_client import Counter, Histogram

from manor.kernel.files import write_whole
from manor.verwalter.ingress.nginx import (
    PLAN_FILE,
    STATUS_FILE,
    STREAM_MODULE,
    IngressPlan,
    Listener,
    listeners_of,
    render,
)

NGINX: Final = Path("/usr/sbin/nginx")
POLL_INTERVAL_S: Final = 0.25
RETRY_S: Final = 2.0
BUCKETS_S: Final = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60)


def main() -> int:
    plan_file, directory = Path(sys.argv[1], PLAN_FILE), Path(sys.argv[2])
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    with contextlib.suppress(FileExistsError):
        os.mkfifo(directory / "requests", 0o600)
    threading.Thread(target=count_requests, args=[os.open(directory / "requests", os.O_RDWR)], daemon=True).start()
    applied, retry_at = None, 0.0
    with contextlib.closing(Nginx(directory)) as nginx:
        while not nginx.has_exited:
            try:
                found = plan_file.stat()
            except FileNotFoundError:
                return 0
            if (found.st_ino, found.st_mtime_ns) != applied or time.monotonic() >= retry_at:
                try:
                    problems = nginx.apply(msgspec.json.decode(plan_file.read_bytes(), type=IngressPlan))
                except (OSError, msgspec.MsgspecError) as error:
                    problems = [f"cannot apply {plan_file}: {error}"]
                applied = found.st_ino, found.st_mtime_ns
                retry_at = time.monotonic() + RETRY_S if problems else float("inf")
                write_whole(directory / STATUS_FILE, msgspec.json.encode(problems))
            time.sleep(POLL_INTERVAL_S)
    return 1


class Nginx:
    """The nginx process. A port or certificate that it would reject is left out, so that all others still work."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._process: subprocess.Popen[bytes] | None = None
        self._config = ""
        self._bound: set[Listener] = set()

    @property
    def has_exited(self) -> bool:
        return self._process is not None and self._process.poll() is not None

    def apply(self, plan: IngressPlan) -> list[str]:
        """Start or reload nginx if its configuration changes, and return what cannot be served."""
        if not NGINX.exists() or not STREAM_MODULE.exists():
            return ["nginx or libnginx-mod-stream is not installed; run `manor setup`"]
        problems: list[str] = []
        available, files = self._available_listeners(plan, problems), self._write_certificates(plan, problems)
        config = render(plan, available, files)
        if config != self._config:
            (self._directory / "next.conf").write_text(config)
            checked = subprocess.run([*self._command("next.conf"), "-tq"], capture_output=True, text=True)
            if checked.returncode != 0:
                return [f"nginx rejects its configuration: {' '.join(checked.stderr.split())[:300]}"]
            (self._directory / "next.conf").rename(self._directory / "nginx.conf")
            self._start_or_reload()
            for path in self._directory.glob("*.pem"):
                if path.name not in config and path.name not in self._config:
                    path.unlink()
            self._config, self._bound = config, available
        return list(dict.fromkeys(problems))

    def close(self) -> None:
        if self._process is not None:
            self._process.terminate()
            self._process.wait()

    def _command(self, config: str) -> list[str]:
        return [str(NGINX), "-e", "stderr", "-p", str(self._directory), "-c", config]

    def _start_or_reload(self) -> None:
        if self._process is not None:
            self._process.send_signal(signal.SIGHUP)
            return
        pid_file = self._directory / "nginx.pid"
        pid_file.write_text("")
        self._process = subprocess.Popen(self._command("nginx.conf"), env={})
        while not self.has_exited and not pid_file.read_text():  # until then, SIGHUP would kill it
            time.sleep(0.01)

    def _available_listeners(self, plan: IngressPlan, problems: list[str]) -> set[Listener]:
        available = set()
        wanted = {one: route for route in plan.routes for one in listeners_of(route)}
        for listener, route in wanted.items():
            try:
                if listener not in self._bound:
                    _try_to_bind(listener)
                available.add(listener)
            except OSError as error:
                if listener.address != "::" or error.errno == errno.EADDRINUSE:  # otherwise there is no IPv6
                    remedy = "stop the program that uses it, or publish another"
                    problems.append(f"{route.service}: cannot open port {listener.port}: {error.strerror}; {remedy}")
        return available

    def _write_certificates(self, plan: IngressPlan, problems: list[str]) -> dict[str, str]:
        """Files are named by content, so that a renewal changes the configuration."""
        files = {}
        for domain, pem in plan.certificates.items():
            path = self._directory / f"{hashlib.sha256(pem.encode()).hexdigest()}.pem"
            write_whole(path, pem.encode(), mode=0o600)
            try:
                ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(path, password="")
                files[domain] = path.name
            except ssl.SSLError as error:
                problems.append(f"the certificate of {domain} is unusable: {error}; replace it")
        return files


def _try_to_bind(listener: Listener) -> None:
    family = socket.AF_INET6 if listener.address == "::" else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM if listener.udp else socket.SOCK_STREAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, not listener.udp)
        if family == socket.AF_INET6:
            probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        probe.bind((listener.address, listener.port))


def count_requests(pipe: int) -> None:
    """Read lines `ROLE/DAEMON STATUS SECONDS` for ever. Equal lines are counted together, which keeps this cheap."""
    requests = Counter("manor_ingress_requests", "HTTP requests by status code.", ["role", "daemon", "code"])
    name, labels = "manor_ingress_request_duration_seconds", ["role", "daemon"]
    durations, rest = Histogram(name, "Duration of HTTP requests.", labels, buckets=BUCKETS_S), b""
    while block := os.read(pipe, 2**20):
        *lines, rest = (rest + block).split(b"\n")
        for line, count in collections.Counter(lines).items():
            with contextlib.suppress(ValueError, OSError):  # nginx would block if this thread ended
                role, daemon, code, seconds = line.decode().replace("/", " ").split()
                requests.labels(role, daemon, code).inc(count)
                if code != "101":  # the lifetime of a WebSocket is no latency
                    histogram = durations.labels(role, daemon)  # `observe` takes no count
                    histogram._sum.inc(float(seconds) * count)
                    histogram._buckets[sum(float(seconds) > bound for bound in BUCKETS_S)].inc(count)


if __name__ == "__main__":
    sys.exit(main())
