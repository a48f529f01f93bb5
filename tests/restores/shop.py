"""A deployed project whose responses name their code and schema version, for rollbacks with data."""

import contextlib
import http.client
import itertools
import os
import re
import socket
import subprocess
import threading
import time
import weakref
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from tests.cli.demo.snapshot import installed_machines
from tests.data.backup.test_cluster import sftp_repository
from tests.deploy.compose.deployment import Deployer
from tests.deploy.compose.stand_in_images import files_layer, write_postgres
from tests.lithos.stand_ins.images import unpacked_packages
from tests.restores.site import REPOSITORY_NODE, enable_cheap_backups, save_journals
from tests.vagga.oci_images import layer
from tests.waiting import NODE_ERRORS, wait_until

WITHIN_S = 300
WEB, API = 8080, 8081
LOCAL_REPOSITORY = "/var/backups/manor"
# Both releases damage the data. Then the migration of the first fails, and the services of the second do.
FAILING, CRASHING = 901, 902
# A command prints the phases of an operation in this order, but may miss a short one.
PHASES = [
    "copying the data",
    "stopping the services",
    "completing the copy",
    "recording the change",
    "swapping the volumes",
    "starting the services",
]
# `api` mounts no volume, so only the change of release can stop it.
COMPOSE = f"""\
x-client: &client
  image: oci:images/postgres
  entrypoint: [busybox, env]
  command: [sh, -c, '[ "$$CODE" != {CRASHING} ] && exec busybox httpd -f -p 80 -h /www']
  init: true
  restart: always
  tmpfs: [/var/lib/postgresql/data]
  environment: {{ PGHOST: db, PGUSER: shop, PGPASSWORD: "${{PASSWORD}}", CODE: "${{CODE}}" }}
  depends_on: &database {{ db: {{ condition: service_healthy }} }}
services:
  db:
    image: oci:images/postgres
    restart: always
    environment: {{ POSTGRES_USER: shop, POSTGRES_PASSWORD: "${{PASSWORD}}" }}
    healthcheck: {{ test: pg_isready -h 127.0.0.1 -U shop, interval: 1s, retries: 120 }}
    volumes: [pgdata:/var/lib/postgresql/data]
    deploy: {{ placement: {{ constraints: ["node.hostname == ${{DB_NODE}}"] }} }}
  web:
    <<: *client
    ports: ["{WEB}:80"]
    volumes: [uploads:/uploads]
    deploy: {{ placement: {{ constraints: [node.hostname == node1] }} }}
    x-manor: {{ before-deploy: [/bin/sh, /migrate] }}
  api:
    <<: *client
    ports: ["{API}:80"]
volumes: {{ uploads: , pgdata: }}
x-manor: {{ update: {{ watch: "off", max-wait: 2m }} }}
"""
MIGRATE = f"""
psql -v ON_ERROR_STOP=1 -c "create table if not exists orders (id int, amount int)" \\
    -c "drop table if exists schema; create table schema as select $CODE as version"
[ "$CODE" = 1 ] || psql -c "update orders set amount = 0" -c "alter table orders add column since_$CODE int"
[ "$CODE" != {FAILING} ]
""".encode()
ORDER = b"""#!/bin/sh -e
if [ -d /uploads ]; then
    echo picture > "/uploads/$QUERY_STRING"
    psql -qc "insert into orders values ($QUERY_STRING, 7)"
fi
schema=$(psql -Atc "select version from schema")
printf 'Content-Type: text/plain\\r\\n\\r\\n%s %s' "$CODE" "$schema"
"""


class Response(NamedTuple):
    port: int
    order: int
    waited_s: float
    # These are empty if the request has failed.
    code: str = ""
    schema: str = ""


class Shop:
    volumes = ("shop/pgdata", "shop/uploads")
    rows_command = ("db", "psql", "-U", "shop", "-Atc", "select id, amount from orders")

    def __init__(self, cluster, directory):
        self.cluster = cluster
        self._project = directory / "shop"
        self._user = Deployer(cluster, directory / "user", None)
        self.variables = {
            "PASSWORD": "one",
            "CODE": "1",
            "DB_NODE": cluster.names[-1],
            "XDG_STATE_HOME": str(directory),
        }
        self._numbers = itertools.count(1)
        self._sockets = weakref.WeakSet()

    @staticmethod
    def write_project(project):
        receiver = files_layer(unpacked_packages(), "usr/lib/postgresql/*/bin/pg_receivewal")
        scripts = layer(("migrate", MIGRATE, 0o644, 0), ("www/cgi-bin/order", ORDER, 0o755, 0))
        write_postgres(project / "images/postgres", receiver, scripts)
        (project / "compose.yaml").write_text(COMPOSE)

    def start(self, *words):
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        environ = os.environ | self._user.environ | self.variables | {"PYTHONUNBUFFERED": "1"}
        print(f"{time.strftime('%X')} $ manor", *words)
        return subprocess.Popen([self._user.program, *words], cwd=self._project, env=environ, text=True, **pipes)

    def manor(self, *words, status=0):
        with self.start(*words) as process:
            output = process.stdout.read()
        print(output, flush=True)
        assert status in (None, process.returncode), output
        return output

    def interrupt(self, phases, *words):
        """Kill a command once it has printed one of these phases. Return False if it has ended without that."""
        with self.start(*words) as process:
            for line in process.stdout:
                print(line, end="", flush=True)
                if any(phase in line for phase in phases):
                    process.kill()
                    return True
        return False

    def power_cycle(self, node):
        """Keep a node off until the others have ended the running operation, if they can do so without it."""
        self.cluster.kill_node(node)
        if len(self.cluster.names) > 1:
            self.await_operations()
        self.cluster.start_node(node)
        # A request that has reached the node before its death would wait for ever.
        for connected in self._sockets.copy():
            with contextlib.suppress(OSError):
                connected.shutdown(socket.SHUT_RDWR)

    def await_operations(self):
        def is_idle():
            done = self._user.complete(self._project.parent, "volumes", status=None)
            return done.returncode == 0 and "is under way" not in done.stderr

        wait_until(is_idle, "the end of the operation", WITHIN_S)

    def deploy(self, code, *options, status=0):
        self.variables["CODE"] = str(code)
        return self.manor("deploy", *options, status=status)

    def request(self, port):
        order, began_at = next(self._numbers), time.monotonic()
        connection = http.client.HTTPConnection(self.cluster.address("node1"), port, timeout=WITHIN_S)
        versions = []
        with contextlib.closing(connection), contextlib.suppress(OSError, http.client.HTTPException):
            connection.request("GET", f"/cgi-bin/order?{order}")
            self._sockets.add(connection.sock)
            response = connection.getresponse()
            versions = response.read().decode().split() if response.status == 200 else []
        return Response(port, order, time.monotonic() - began_at, *versions)

    def order(self):
        response = self.request(WEB)
        assert response.code, "the order has failed"
        return response.order

    @contextlib.contextmanager
    def traffic(self, *, may_fail=False, may_mix=False):
        """Yield the growing list of responses. Only with `may_mix` may one pair a release with another's schema."""
        responses, done = [], threading.Event()

        def request(port):
            while not done.wait(0.2):
                responses.append(self.request(port))

        with ThreadPoolExecutor() as pool:
            clients = [pool.submit(request, port) for port in (WEB, API)]
            try:
                self._await_responses(responses)
                yield responses
                self._await_responses(responses)
            finally:
                done.set()
        for client in clients:
            client.result()
        failed = [response for response in responses if not response.code]
        longest_s = max(response.waited_s for response in responses)
        print(f"{len(responses)} requests, {len(failed)} failed, the longest wait was {longest_s:.1f} s", flush=True)
        assert may_mix or [response for response in responses if response.code != response.schema] == []
        assert may_fail or failed == []

    @staticmethod
    def _await_responses(responses):
        seen = len(responses)
        wait_until(lambda: {one.port for one in responses[seen:] if one.code} == {WEB, API}, "responses", WITHIN_S)

    def amounts(self, project="shop"):
        """Return the amount of each order, and check that each has its upload."""
        service, *query = self.rows_command
        rows = self._user.manor(self._project.parent, "exec", f"{project}/{service}", *query)
        uploads = os.listdir(self.cluster.file("node1", f"/var/lib/manor/volumes/{project}/uploads"))
        amounts = {int(id): int(amount) for id, amount in (row.split("|") for row in rows.split())}
        assert set(map(str, amounts)) - set(uploads) == set(), "rows lack their uploads"
        return amounts

    def await_streaming(self):
        def is_continuous():
            return self._user.manor(self._project.parent, "volumes").count("continuous, ") == len(self.volumes)

        wait_until(is_continuous, "all continuous backups", within_s=WITHIN_S, tolerate=NODE_ERRORS)


@contextlib.contextmanager
def open_shop(directory, node_count, kind=Shop, prepare=lambda shop: None):
    """Yield a project at v1, with its database on the last node. `prepare` runs before backups are enabled.

    The nodes' journals end up in the directory.
    """
    kind.write_project(directory / "shop")
    with installed_machines(node_count) as cluster:
        shop = kind(cluster, directory)
        try:
            shop.manor("setup", *cluster.names)
            shop.deploy(1, "--version", "v1")
            prepare(shop)
            repository = [LOCAL_REPOSITORY] if node_count == 1 else sftp_repository(cluster, REPOSITORY_NODE, directory)
            enable_cheap_backups(cluster, shop.manor, repository)
            shop.await_streaming()
            yield shop
        finally:
            save_journals(cluster, directory)


def printed(label, output):
    """Return the arguments of the command that follows a label."""
    return re.search(rf"{label}: manor (.*)", output)[1].split()


def orders_of(responses, code):
    return {response.order for response in responses if response.port == WEB and response.code == code}
