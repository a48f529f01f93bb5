"""Faults. Each takes the trial, and returns when the site acknowledges writes again."""

import contextlib
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from manor.data.backup.continuous.catch_up import CATCH_UP_FILE
from manor.host.kernel import process
from tests.restores.clients import now_ms
from tests.restores.site import DATA, REPOSITORY_NODE, VOLUMES
from tests.waiting import wait_until

_LATE_MS = 3000
# Superseded pieces of WAL are kept for ten minutes. No moment needs them, so they may as well go at once.
_FORGET = "forget_expired(node, now_ms() + 900_000)"
_PRUNE = "node.restic().run_unlocking(['prune', '--quiet'])"
# Only its own node can tell that a killed restic's lock is stale, and after a reboot even that may not.
_UNLOCK = "node.restic().run(['unlock'])"
_ON_NODE = """
from manor.data.backup.continuous.maintenance import forget_expired
from manor.data.backup.model import BackupFailed
from manor.data.backup.node import Node, now_ms
node = Node()
try:
    {}
except BackupFailed as error:
    if error.cause != "locked":
        raise
"""


def kill_postgres(trial):
    _kill(trial, lambda backend: int(Path(f"/proc/{backend}/stat").read_text().rpartition(")")[2].split()[1]))


def kill_backend(trial):
    _kill(trial, lambda backend: backend)


def _kill(trial, victim_of):
    site = trial.site
    node_pid = site.cluster.record.running[site.holder(DATA)].pid

    def find_backend():
        titles = {pid: _title(pid) for pid in process.descendants(node_pid)}
        return next((pid for pid, title in titles.items() if title.startswith(b"postgres: app postgres 1")), None)

    victim = victim_of(wait_until(find_backend, "the client's backend"))
    with trial.event("crash"):
        os.kill(victim, signal.SIGKILL)
        wait_until(lambda: not _title(victim), "the end of the process")


def _title(pid):
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        return Path(f"/proc/{pid}/cmdline").read_bytes()
    return b""


def lose_power(trial):
    site = trial.site
    node = site.holder(trial.rng.choice([DATA, *VOLUMES]))
    with trial.event("crash"):
        site.cluster.kill_node(node)
        site.hang_up()
        site.cluster.start_node(node)
        site.await_cluster()


def move(trial):
    site, volume = trial.site, trial.rng.choice([DATA, *VOLUMES])
    target = trial.rng.choice(sorted(set(site.cluster.names) - {site.holder(volume)}))
    with trial.event("move"):
        site.manor("volumes", "move", volume, target)
    trial.moves[volume].append(now_ms())


def prune(trial):
    site = trial.site
    nodes = sorted(set(map(site.holder, VOLUMES)))
    for step, on in ((_UNLOCK, site.cluster.names), (_FORGET, nodes), (_PRUNE, nodes[:1])):
        for node in on:
            site.cluster.run(node, "/usr/lib/manor/bin/python3", "-Ic", _ON_NODE.format(step), timeout_s=600)


def lose_repository(trial):
    """The repository refuses the login, so uploads fail. So must a restore."""
    cluster = trial.site.cluster
    cluster.run(REPOSITORY_NODE, "usermod", "--expiredate=1", "store")
    try:
        trial.restore(trial.draw_moment(), may_fail=True)
    finally:
        cluster.run(REPOSITORY_NODE, "usermod", "--expiredate=", "store")


def upload_late(trial):
    """Stop the backup daemon, and ask for a moment since then. The upload catches up as soon as the plan is printed."""
    site = trial.site
    node = site.holder(DATA)
    request = site.cluster.file(node, f"/var/lib/manor/backup/volumes/{DATA}/{CATCH_UP_FILE}")
    is_planned = threading.Event()

    def hold_uploads():
        while not is_planned.wait(0.05):
            request.unlink(missing_ok=True)  # or the plan would wait a minute for it
        request.touch()
        site.cluster.run(node, "systemctl", "kill", "--signal=CONT", "manor-backup")

    def on_line(line):
        if "reaches:" in line or "the nearest that" in line:
            is_planned.set()

    site.catch_up()  # or the moment would be refused because the uploads have no increment since the last restore
    site.cluster.run(node, "systemctl", "kill", "--signal=STOP", "manor-backup")
    with ThreadPoolExecutor(1) as pool:
        holding = pool.submit(hold_uploads)
        try:
            since = now_ms()
            wait_until(lambda: site.database.acknowledged_sent_at > since + _LATE_MS, "writes that are not uploaded")
            trial.restore(trial.draw_moment(since), is_aimed=True, on_line=on_line)
        finally:
            is_planned.set()
        holding.result()


def in_random_order(rng, node_count):
    """Yield faults for ever, each kind once before any is repeated."""
    faults = [kill_postgres, kill_backend, lose_power, prune, lose_repository, upload_late]
    faults += [move, move] if node_count > 1 else []
    while True:
        yield from rng.sample(faults, len(faults))
