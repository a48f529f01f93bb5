"""A service with two replicas, and clients that keep requesting its page from every node."""

import contextlib
import http.client
import itertools
import shutil
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

PAGE = b"several full-size packets\n" * 2000
_DOCKERFILE = "FROM scratch\nCOPY busybox index.html /\n"
_COMPOSE = """
name: site
services:
  web:
    build: .
    command: [/busybox, httpd, -f, -p, "8000", -h, /]
    ports: PORTS
    init: true
    deploy: { replicas: 2 }
"""


def write_site(directory, ports=(80,)):
    directory.mkdir()
    shutil.copy("/bin/busybox", directory)
    (directory / "index.html").write_bytes(PAGE)
    (directory / "Dockerfile").write_text(_DOCKERFILE)
    (directory / "compose.yaml").write_text(_COMPOSE.replace("PORTS", str([f"{port}:8000" for port in ports])))
    return directory


def fetch(connected):
    with contextlib.closing(http.client.HTTPConnection("site.test")) as connection:
        connection.sock = connected
        connection.request("GET", "/")
        return connection.getresponse().read()


@contextlib.contextmanager
def requests_during_reboots(cluster, connect, ports):
    """Require that each node reboots, and that a request fails only between its shutdown and its next good response."""
    done = threading.Event()
    failures = []
    served = Counter()  # by node, port and whether it has rebooted
    names = list(cluster.record.running)
    for name in names:  # systemd stops this before manor's units
        after = "After=lithos.service verwalter.service cantal.service manor-ingress.service wg-quick@manor0.service"
        cluster.run(name, "systemd-run", "-r", "-p", after, "-p", "ExecStop=/bin/touch /shut-down", "true")

    def request(name, port):
        first_boot = cluster.record.running[name]
        is_last = False
        while not is_last:
            is_last = done.wait(0.1)
            has_rebooted = cluster.record.running.get(name) != first_boot
            try:
                if (body := fetch(connect(name, port))) != PAGE:
                    raise OSError(f"got {body[:100]}")
                served[name, port, has_rebooted] += 1
            except (OSError, http.client.HTTPException) as error:
                if served[name, port, True] or not (cluster.spec(name).disk / "shut-down").exists():
                    failures.append(f"{time.strftime('%X')} {name}:{port}: {error!r}")

    targets = list(itertools.product(names, ports))
    with ThreadPoolExecutor(len(targets)) as pool:
        clients = [pool.submit(request, *target) for target in targets]
        try:
            yield
        finally:
            done.set()
    for client in clients:
        client.result()
    print(f"{served.total()} requests")
    assert failures == []
    assert all(served[*target, has_rebooted] for target in targets for has_rebooted in (False, True)), served
