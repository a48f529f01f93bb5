"""A real PostgreSQL in a lithos container, with a node's continuous backups running beside it."""

import contextlib
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import msgspec

from manor.data.backup import restore
from manor.data.backup.continuous import maintenance, moments
from manor.data.backup.continuous.repository import list_continuous
from manor.data.backup.node import now_ms
from manor.data.backup.snapshots import ReplayedBase
from manor.host.kernel import process
from manor.host.volumes.disk.volume import Volume
from manor.verwalter.backup_files import read_backup_status
from manor.verwalter.health.backup_errors import describe_backup_errors
from tests.data.backup.places import ROOT
from tests.data.backup.test_dumps import POSTGRES, PSQL, Database, declare
from tests.data.backup.test_node import KEY
from tests.system import releases
from tests.waiting import NODE_ERRORS, wait_until

SERVICE = """
import sys
from pathlib import Path
from {backup}.continuous import base, increments, service, span_summary, streamer
from {tests}.places import node_at
service.TICK_S = 0.2
service.FIRST_INCREMENT_AFTER_S = 0
base._RETRY_AFTER_S = streamer._RETRY_AFTER_S = span_summary._RETRY_AFTER_S = 1
exec(sys.argv[2])
service.run(node_at(Path(sys.argv[1])))
"""
FILL = "create table if not exists filler (n int); insert into filler select generate_series(1, 60000)"


def turn_on(node, window_s=86_400):
    config = msgspec.structs.replace(node.config(), window_s=window_s)
    node.config_file.write_bytes(msgspec.json.encode(config))


def pin_volume(node, generation=1, **fields):
    """Add the volume's pin to the schedule."""
    schedule = dict(node.schedule().document)
    pins = {KEY: {"host": node.name, "ts": generation, "exists": True, "id": "first", "created_ts": 1, **fields}}
    schedule.setdefault("state", {})["_cluster"] = {"volumes": pins}
    written = node.schedule_file.with_suffix(".new")
    written.write_bytes(msgspec.json.encode({"data": schedule}))
    written.rename(node.schedule_file)


class Streamed(Database):
    """The table `t` has the row 0 at first."""

    def __init__(self, machine, node, request, start=None, settings="", **options):
        start = start or POSTGRES.format(options="--wal-segsize=1")
        super().__init__(machine, node, request, f"{start.rstrip()} {settings}", PSQL, **options)
        self.generation = 1
        self.service = None
        turn_on(node)
        pin_volume(node)
        request.addfinalizer(self.kill_service)

    def start_service(self, patch="", release=None):
        python, checkout = sys.executable, ROOT
        program = SERVICE.format(backup="manor.data.backup", tests="tests.data.backup")
        if release is not None:
            checkout = releases.check_out(release)
            python, program = checkout / ".venv/bin/python", SERVICE.format(backup="manor.backup", tests="tests.backup")
        self.service = subprocess.Popen([python, "-c", program, self.node.master.parent, patch], cwd=checkout)

    def kill_service(self):
        if self.service is not None:
            self.service.kill()
            self.service.wait()

    def continuity(self):
        assert self.service.poll() is None
        return self.node.status(KEY).continuity

    def wait_until_covered(self):
        """Wait until the repository has a stream that reaches the present."""
        now = now_ms()

        def is_covered():
            assert self.service.poll() is None
            maintenance.catch_up(self.node, "shop")
            return any(one.generation == self.generation and one.time >= now for one in self.replays())

        wait_until(is_covered, "a stream that reaches the present", within_s=180, tolerate=NODE_ERRORS)

    def replays(self, at=None):
        return [one for one in moments.candidates(self.listing(), at) if isinstance(one, ReplayedBase)]

    def listing(self):
        return list_continuous(self.node.restic())

    def rows(self):
        return [int(row) for row in self.query("select n from t order by n")]

    def moment(self):
        """Return a time after all commits so far, and before the next."""
        time.sleep(0.002)
        now = now_ms()
        time.sleep(0.002)
        return now

    def restore_to(self, at):
        snapshot = max(self.replays(at), key=lambda one: (one.generation, one.time))
        assert at is None or snapshot.time == at
        self.restore_from(snapshot)

    def restore_from(self, snapshot):
        restore.stage(self.node, snapshot, KEY, "transfer")
        self.swap()

    def swap(self):
        self.machine.stop()
        Volume(self.node.target(KEY).path).activate("transfer")
        self.next_generation()
        self.start()

    def next_generation(self):
        self.generation += 1
        declare(self.node)
        pin_volume(self.node, self.generation)


def processes_named(database, name):
    found = []
    for pid in process.descendants(process.parent(database.machine.pid("shop/app.0"))):
        with contextlib.suppress(OSError):  # it has ended
            found += [pid] * (Path(f"/proc/{pid}/comm").read_text().strip() == name)
    return found


def kill_named(database, name):
    for pid in processes_named(database, name):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


def problems(database):
    database.node.publish_due_times({KEY: None})
    return describe_backup_errors(read_backup_status(database.node.status_file), now_ms())
