"""A deployed project with PostgreSQL, uploads, continuous backups, and the clients that write to it."""

import contextlib
import json
import os
import random
import re
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

from manor.host.kernel.files import remove_tree
from manor.host.volumes.replaced import replaced_contents
from tests.cli.demo.machines import machines
from tests.cli.demo.snapshot import installed_machines
from tests.data.backup.test_cluster import sftp_repository
from tests.deploy.compose.deployment import Deployer
from tests.deploy.compose.stand_in_images import files_layer, write_postgres
from tests.lithos.stand_ins.images import unpacked_packages
from tests.restores.cheap_key import cheapen_key
from tests.restores.clients import Client, Database, Uploads, now_ms
from tests.restores.workloads import AREAS
from tests.vagga.oci_images import busybox_layer, write_layout
from tests.waiting import NODE_ERRORS, wait_until

DATA, UPLOADS = VOLUMES = "shop/data", "shop/uploads"
REPOSITORY_NODE = "node1"
WITHIN_S = 300
_REPLACED_KEPT = 2  # the last increment of replaced content is taken after the restore
_COMPOSE = f"""\
services:
  db:
    image: oci:images/postgres
    restart: always
    environment: {{POSTGRES_USER: app, POSTGRES_PASSWORD: not-a-secret}}
    healthcheck: {{test: pg_isready -h 127.0.0.1 -U app, start_interval: 1s, start_period: 5m}}
    ports: ["0.0.0.0:{Database.port}:5432"]
    volumes: [data:/var/lib/postgresql/data]
  files:
    image: oci:images/busybox
    restart: always
    command: [busybox, nc, -ll, -p, "80", -e, /bin/sh]
    working_dir: /uploads
    stop_signal: SIGKILL
    ports: ["{Uploads.port}:80"]
    volumes: [uploads:/uploads]
volumes: {{data: , uploads: }}
"""
_PREPARE_DATABASE = """
busybox sed -i '1i host all app all trust' "$PGDATA/pg_hba.conf"
psql -U app postgres -c 'select pg_reload_conf()' -c 'create table orders (id int primary key, amount int)'
"""
# A restore runs restic about twenty times, and each run logs in.
_CHEAPEN_SSH = """
printf 'KexAlgorithms curve25519-sha256\\nUsePAM no\\n' > /etc/ssh/sshd_config.d/00-cheap.conf
systemctl reload ssh
"""


@contextlib.contextmanager
def open_site(directory, node_count, seed, program=None):
    """Yield the site once its clients write. The commands and their output are in `directory/commands.log`.

    `program` is another release's `manor`, which then sets the site up.
    """
    project = directory / "shop"
    receiver = files_layer(unpacked_packages(), "usr/lib/postgresql/*/bin/pg_receivewal")
    write_postgres(project / "images/postgres", receiver)
    write_layout(project / "images/busybox", [busybox_layer()], Env=["PATH=/bin"])
    (project / "compose.yaml").write_text(_COMPOSE)
    done = threading.Event()
    with (machines if program else installed_machines)(node_count) as cluster, ThreadPoolExecutor() as pool:
        site = Site(cluster, project, seed)
        site.use(program or Deployer.program)
        try:
            site.manor("setup", *cluster.names)
            site.manor("deploy")
            site.manor("exec", "db", "sh", "-ec", _PREPARE_DATABASE)
            site.manor("exec", "files", "mkdir", *(f"/uploads/{area}" for area in AREAS))
            enable_cheap_backups(cluster, site.manor, sftp_repository(cluster, REPOSITORY_NODE, directory))
            writers = [pool.submit(client.write_until, done) for client in site.clients]
            try:
                site.await_writes()
                yield site
            finally:
                done.set()
                site.hang_up()
                for writer in writers:
                    writer.result()
        finally:
            save_journals(cluster, directory)


def enable_cheap_backups(cluster, manor, repository):
    """Enable continuous backups, with little CPU time spent on logins and keys. `manor` runs a command."""
    cluster.run(REPOSITORY_NODE, "sh", "-ec", _CHEAPEN_SSH)
    enable = ("backup", "enable", *repository, "--drill-schedule=never")
    key = re.search(r"recovery key: (\w+)", manor(*enable, "--window=off"))[1]
    cheapen_key(cluster.file(REPOSITORY_NODE, repository[0].rpartition(":")[2]), key)
    manor(*enable, "--window=7d")


def delete_replaced(cluster, volumes):
    """Delete the contents that earlier restores have set aside, or a long trial would fill the disk."""
    for node in cluster.names:
        for volume in volumes:
            kept = replaced_contents(cluster.file(node, f"/var/lib/manor/volumes/{volume}"))
            for path in sorted(kept, key=kept.get)[:-_REPLACED_KEPT]:
                remove_tree(path)


def save_journals(cluster, directory):
    for node in cluster.names:
        with open(directory / f"{node}.journal", "w") as file:
            command = ["journalctl", "--quiet", "--merge", "--output=short-iso-precise"]
            subprocess.run(["chroot", cluster.spec(node).disk, *command], stdout=file)


class Site:
    def __init__(self, cluster, project, seed):
        self.cluster = cluster
        self._project = project
        self._user = Deployer(cluster, project.with_name("user"), None)
        address = cluster.address(cluster.names[0])
        self.database = Client(Database, address, random.Random(f"{seed} database"))
        self.uploads = Client(Uploads, address, random.Random(f"{seed} uploads"))
        self.clients = self.database, self.uploads

    def use(self, program):
        """Run all further commands with this `manor`."""
        self._user.program = program

    def run(self, *words, on_line=lambda line: None):
        """Run a manor command, and return its exit status and all of its output."""
        command, environ = [self._user.program, *words], os.environ | self._user.environ | {"PYTHONUNBUFFERED": "1"}
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        lines = []
        with (
            open(self._project.with_name("commands.log"), "a", buffering=1) as log,
            subprocess.Popen(command, cwd=self._project, env=environ, text=True, errors="replace", **pipes) as process,
        ):
            print(now_ms(), "$ manor", *words, file=log)
            for line in process.stdout:
                if "--json" not in words:
                    print(now_ms(), line, end="", file=log)
                lines.append(line)
                on_line(line)
        return process.returncode, "".join(lines)

    def manor(self, *words):
        status, output = self.run(*words)
        assert status == 0, f"manor {' '.join(words)}: {output}"
        return output

    def _json(self, *words):
        return json.loads(self._user.manor(self._project, *words, "--json", status=None))

    def spans(self):
        return [one for one in self._json("backup", "list", "shop", "--all") if one["method"] in ("wal", "increments")]

    def holder(self, volume):
        if len(self.cluster.names) == 1:
            return self.cluster.names[0]
        return next(one["node"] for one in self._json("volumes") if one["name"] == volume)

    def timeline(self):
        return int(self.database.query("select pg_walfile_name(pg_current_wal_lsn())")[0][:8], 16)

    def catch_up(self):
        """Have the nodes upload their WAL and take an increment now."""
        self.run("backup", "restore", "shop", "--at", "now", "--dry-run", "--yes")

    def await_writes(self):
        for client in self.clients:
            client.await_write()

    def hang_up(self):
        for client in self.clients:
            client.hang_up()

    def await_cluster(self):
        def is_complete():
            overview = self._json("status")
            return overview["leader"] and all(node["state"] == "alive" for node in overview["nodes"].values())

        wait_until(is_complete, "a leader and all nodes", WITHIN_S, tolerate=NODE_ERRORS)

    def await_stream(self, since):
        """Return the spans, once one of WAL begins after this time. Raises WaitTimeout."""

        def is_receiving():
            return self.database.query("select 1 from pg_stat_replication where state = 'streaming'")

        def has_base():
            """Look on the nodes first, because listing the repository in a loop would take the CPU from the base."""
            spools = (self.cluster.file(node, f"/var/lib/manor/backup/volumes/{DATA}") for node in self.cluster.names)
            states = (json.loads(file.read_text()) for spool in spools for file in spool.glob("streams/*/state.json"))
            return any(base["time"] > since for state in states for base in state["piece"]["bases"])

        def covering_spans():
            spans = self.spans()
            return any(span["method"] == "wal" and span["since"] > since for span in spans) and spans

        wait_until(is_receiving, "a receiver of the WAL", WITHIN_S, tolerate=OSError)
        wait_until(has_base, "a new base", WITHIN_S, tolerate=OSError)
        return wait_until(covering_spans, "a new span of WAL", WITHIN_S, tolerate=NODE_ERRORS)

    def await_coverage(self):
        """Return the first moment that the continuous backups of both volumes cover."""

        def first_moment():
            self.catch_up()
            beginnings = {span["volume"]: span["since"] for span in reversed(self.spans())}
            return len(beginnings) == len(VOLUMES) and max(beginnings.values())

        self.await_stream(0)
        return wait_until(first_moment, "both continuous backups", WITHIN_S, tolerate=NODE_ERRORS)
