"""A real PostgreSQL on every node, in a project that no step changes, with an open session to each.

As PID 1 it takes any killed child for a crashed backend and ends all sessions, and a SIGHUP makes it load its config
again. Its health check is nearly always running, and every third one times out.
"""

import socket

from tests.deploy.compose.stand_in_images import write_postgres
from tests.sequences.model import Invariant
from tests.sequences.postgres import Connection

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
    program = "echo running; busybox sleep 10 | cat"  # the step lasts as long: ssh's master keeps the output open
    words = ["exec", "-f", str(run.bed.directory / PROJECT / "compose.yaml"), "postgres", "sh", "-c", program]
    done = run.bed.manor(step.who, words, kill_after_s=RESPONDS_WITHIN_S, variables={}, kill_on_output=True)
    run.require("running" in done.stdout, f"the program did not start:\n{done.stdout}")


def widen_sandbox(run, step):
    run.manor("sandbox", "allow", PROJECT, "--host-port", 10_000 + run.next_number())


class Session(Connection):
    def __init__(self, pid):
        self.pid = pid
        connected = socket.socket(socket.AF_UNIX)
        connected.settimeout(RESPONDS_WITHIN_S)
        connected.connect(f"/proc/{pid}/root/var/run/postgresql/.s.PGSQL.5432")
        super().__init__(connected)
        self._first = self._config_time()

    def disturbance(self):
        try:
            return None if self._config_time() == self._first else "got SIGHUP"
        except OSError as error:
            return f"ended its session: {error}"

    def _config_time(self):
        return self.query("select pg_conf_load_time()")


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
            run.sessions[key] = Session(run.bed.host_pid(instance))
