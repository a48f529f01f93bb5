"""A Compose project for `recovery`: PostgreSQL, and a web server that stores a row and an upload for each request."""

from __future__ import annotations

import contextlib
import http.client
import itertools
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.deploy.compose.stand_in_images import PATH, files_layer, write_postgres
from tests.lithos.stand_ins.images import unpacked_packages
from tests.vagga.oci_images import busybox_layer, layer, write_layout

PROJECT = "shop"
REQUESTS_PER_S = 5
_PORT = 8000
_UPLOAD_BYTES = 20_000
_COMPOSE = f"""\
name: {PROJECT}
services:
  db:
    image: oci:images/postgres
    environment: {{POSTGRES_USER: shop, POSTGRES_PASSWORD: not-a-secret}}
    healthcheck: {{test: pg_isready -h 127.0.0.1 -U shop, start_interval: 1s, start_period: 2m}}
    volumes: [data:/var/lib/postgresql/data]
  web:
    image: oci:images/web
    environment: {{PGHOST: db, PGUSER: shop, PGPASSWORD: not-a-secret}}
    depends_on: {{db: {{condition: service_healthy}}}}
    stop_grace_period: 1s
    ports: ["{_PORT}:80"]
    volumes: [uploads:/uploads]
volumes: {{data: , uploads: }}
"""
_ORDER_SCRIPT = f"""\
#!/bin/sh -e
number=$((QUERY_STRING))
busybox dd if=/dev/urandom of=/uploads/$number bs={_UPLOAD_BYTES} count=1 conv=fsync 2>/dev/null
psql -qc "insert into orders values ($number)"
printf 'Content-Type: text/plain\\r\\n\\r\\nstored'
"""


def write_project(directory: Path) -> Path:
    tree = unpacked_packages()
    programs = next(tree.glob("usr/lib/postgresql/*/bin")).relative_to(tree)
    write_postgres(directory / "images/postgres", files_layer(tree, f"{programs}/pg_receivewal", f"{programs}/pgbench"))
    script = layer(("www/cgi-bin/order", _ORDER_SCRIPT.encode(), 0o755, 0))
    write_layout(
        directory / "images/web",
        [busybox_layer(), files_layer(tree, f"{programs}/psql"), script],
        Env=[f"{PATH}:/{programs}"],
        Cmd=["busybox", "httpd", "-f", "-p", "80", "-h", "/www"],
    )
    (directory / "compose.yaml").write_text(_COMPOSE)
    return directory


@contextlib.contextmanager
def orders(address: str) -> Iterator[dict[int, float]]:
    """Place orders one after another. Yield when each number was acknowledged, by the monotonic clock."""
    acknowledged: dict[int, float] = {}
    done = threading.Event()

    def place_orders() -> None:
        for number in itertools.count():
            due_at = time.monotonic() + 1 / REQUESTS_PER_S
            if _place_order(address, number):
                acknowledged[number] = time.monotonic()
            if done.wait(due_at - time.monotonic()):
                return

    with ThreadPoolExecutor(1) as pool:
        client = pool.submit(place_orders)
        try:
            yield acknowledged
        finally:
            done.set()
        client.result()


def _place_order(address: str, number: int) -> bool:
    with (
        contextlib.suppress(OSError, http.client.HTTPException),
        contextlib.closing(http.client.HTTPConnection(address, _PORT, timeout=5)) as connection,
    ):
        connection.request("GET", f"/cgi-bin/order?{number}")
        return connection.getresponse().read() == b"stored"
    return False
