"""A real PostgreSQL on every node, in a project that no step changes, with an open session to each.

As PID 1 it takes any killed child for a crashed backend and ends all sessions, and a SIGHUP makes it load its config
again. Its health check is nearly always running, and every third one times out.
"""

import socket
import struct

from tests.compose.stand_in_images import write_postgres
from tests.sequences.model import Invariant

PROJECT, SERVICE = "ledger", "ledger/postgres"
RESPONDS_WITHIN_S = 120
COMPOSE = """\
name: ledger
services:
  postgres:
    image: oci:image
    entrypoint: [busybox, env, POSTGRES_USER=app, POSTGRES_PASSWORD=unused, docker-entrypoint.sh, postgres]
    deploy: { mode: global }
    x-manor: { keep-image-volumes: false }
    healthcheck:
      test: echo >> /tmp/n; busybox sleep $$(($$(busybox wc -l < /tmp/n) % 3 ? 3:99)) | cat; pg_isready -U app
      interval: 100ms
      timeout: 8s
      retries: 100
"""


def deploy(run):
    directory = run.bed.directory / PROJECT
    write_postgres(directory / "image")
    (directory / "compose.yaml").write_text(COMPOSE)
    run.once("deploy", "-f", directory / "compose.yaml")


def interrupt_exec(run, step):
    program = "echo running; busybox sleep 100 | cat"
    words = ["exec", "-f", str(run.bed.directory / PROJECT / "compose.yaml"), "postgres", "sh", "-c", program]
    done = run.bed.manor(step.who, words, kill_after_s=RESPONDS_WITHIN_S, variables={}, kill_on_output=True)
    run.require("running" in done.stdout, f"the program did not start:\n{done.stdout}")


def widen_sandbox(run, step):
    run.manor("sandbox", "allow", PROJECT, "--host-port", 10_000 + run.next_number())


class Session:
    """The few messages of PostgreSQL's protocol 3.0 that a trusted client needs."""

    def __init__(self, pid):
        self.pid = pid
        self._socket = socket.socket(socket.AF_UNIX)
        self._socket.settimeout(RESPONDS_WITHIN_S)
        self._socket.connect(f"/proc/{pid}/root/var/run/postgresql/.s.PGSQL.5432")
        self._responses = self._socket.makefile("rb")
        self._exchange(b"", struct.pack("!HH", 3, 0) + b"user\0app\0\0")
        self._first = self._config_time()

    def close(self):
        self._responses.close()
        self._socket.close()

    def disturbance(self):
        try:
            return None if self._config_time() == self._first else "got SIGHUP"
        except OSError as error:
            return f"ended its session: {error}"

    def _config_time(self):
        (row,) = self._exchange(b"Q", b"select pg_conf_load_time()\0")
        return row

    def _exchange(self, kind, body):
        self._socket.sendall(kind + struct.pack("!I", len(body) + 4) + body)
        rows = []
        while header := self._responses.read(5):
            kind, length = struct.unpack("!cI", header)
            message = self._responses.read(length - 4)
            if kind == b"Z":
                return rows
            if kind == b"E":
                raise ConnectionError(message)
            if kind == b"D":
                rows.append(message)
        raise ConnectionError("the server closed the connection")


def disturbances(run):
    """Check the sessions, and open one to each new instance. `needless_restarts` judges those that have stopped."""
    instances = [instance for instance in run.bed.instances(run.model.current) if instance.service == SERVICE]
    running = {
        (instance.node, instance.boot, instance.pid): instance
        for instance in instances
        if instance.node not in run.may_stop | run.model.drained
    }
    for key in run.sessions.keys() - running.keys():
        run.sessions.pop(key).close()
    for key, instance in running.items():
        if key in run.sessions:
            run.totals["checked PostgreSQL sessions"] += 1
            if disturbance := run.sessions[key].disturbance():
                run.sessions.pop(key).close()
                yield Invariant.UNDISTURBED, f"PostgreSQL on {instance.node} {disturbance}"
        elif instance.ready:
            processes = run.bed.nodes[instance.node].processes()
            run.sessions[key] = Session(next(process.pid for process in processes if process.node_pid == instance.pid))
