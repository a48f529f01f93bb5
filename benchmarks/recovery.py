"""What a lost disk costs a project with continuous backups, and what those cost it. The repository is SeaweedFS.

A client records which orders were acknowledged. The node loses its power at the worst moment, just when the next upload
to the repository has begun, and never returns. One node is replaced by a new cluster that has only the recovery key.
The loss is the time from the first order that the restore lacks to the last one that was acknowledged.

The S3 server shares this machine's CPUs and disk, which counts against streaming in `pgbench`.
A small run takes the first moment that will do, and uses SFTP if SeaweedFS is not installed.

The parts are `rows_on_three`, `rows_on_one`, `uploads_on_three`, `uploads_on_one`, `pgbench`, `idle` and `pauses`. All
but the last need SeaweedFS: run `scripts/install-backup-servers /var/cache/manor-tests/backup-servers` once.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import statistics
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest

from benchmarks.measure import PeerMissing, Row, Size
from benchmarks.recovery_pauses import measure_pauses
from benchmarks.recovery_site import PROJECT, orders, write_project
from manor.cli.demo.wait import wait_until
from manor.host.kernel import process
from manor.model.backup_status import Continuity
from manor.verwalter.backup_files import STATUS_FILE, read_backup_status
from tests.cli.demo.machines import machines
from tests.cli.demo.snapshot import installed_tree
from tests.data.backup.test_cluster import s3_repository, sftp_repository
from tests.deploy.compose.deployment import Deployer

PARTS = ("rows_on_three", "rows_on_one", "uploads_on_three", "uploads_on_one", "pgbench", "idle", "pauses")
_SMALL_PARTS = ("rows_on_three", "uploads_on_one", "pgbench", "idle", "pauses")
_DATA, _UPLOADS = f"{PROJECT}/data", f"{PROJECT}/uploads"
_WEED = "/var/cache/manor-tests/backup-servers/s3/bin/weed"
_VOLUMES_DIRECTORY = "/var/lib/manor/backup/volumes"
_WITHIN_S = 400
_DATABASE_PROCESSES = (b"pg_receivewal", b"walsender")
_NODE_PROCESSES = (b"manor.data.backup",)


@dataclass
class _Site:
    """A deployed project. `host` has its volumes, and `spare` the repository."""

    user: Deployer
    project: Path
    host: str
    spare: str
    repository: list[str]

    def manor(self, *words: str) -> str:
        return self.user.manor(self.project, *words)

    def sql(self, statement: str) -> str:
        return self.manor("exec", "db", "psql", "-U", "shop", "-Atc", statement)

    def continuity(self, key: str) -> Continuity | None:
        status = read_backup_status(self.user.cluster.file(self.host, str(STATUS_FILE))).volumes.get(key)
        return status and status.continuity

    def set_window(self, window: str) -> str:
        """Enable backups, and wait until both volumes are protected, or neither is. Return the command's output."""
        output = self.manor("backup", "enable", *self.repository, f"--window={window}")

        def has_taken_effect() -> bool:
            data, uploads = map(self.continuity, (_DATA, _UPLOADS))
            if window == "off":
                return data is None and uploads is None
            return bool(data and data.is_wal and data.protected_until and uploads and uploads.protected_until)

        wait_until(f"--window={window}", has_taken_effect, within_s=_WITHIN_S)
        return output


def run(size: Size, parts: Sequence[str] | None = None) -> Iterable[Row]:
    measurements = {
        "rows_on_three": (3, partial(_loss, kind="rows", node_count=3, at_most=5)),
        "rows_on_one": (1, partial(_loss, kind="rows", node_count=1, at_most=60)),
        "uploads_on_three": (3, partial(_loss, kind="uploads", node_count=3, at_most=300)),
        "uploads_on_one": (1, partial(_loss, kind="uploads", node_count=1, at_most=300)),
        "pgbench": (1, _pgbench),
        "idle": (1, _idle),
    }
    for part in parts or (PARTS if size is Size.FULL else _SMALL_PARTS):
        if part == "pauses":  # it needs no cluster
            yield from measure_pauses(size)
            continue
        node_count, measure = measurements[part]
        with _deployed(node_count, size) as site:
            yield from measure(site, size)


@contextlib.contextmanager
def _deployed(node_count: int, size: Size) -> Iterator[_Site]:
    weed = os.environ.get("MANOR_TEST_WEED", _WEED)
    if size is Size.FULL and not os.path.exists(weed):
        raise PeerMissing(f"SeaweedFS is not installed; `scripts/install-backup-servers {Path(_WEED).parents[2]}`")
    with (
        tempfile.TemporaryDirectory(prefix="manor-bench-", dir="/var/tmp") as place,
        pytest.MonkeyPatch.context() as patch,
        machines(max(node_count, 2), base=installed_tree()) as cluster,
    ):
        home = Path(place)
        user = Deployer(cluster, home / "first", trust=None)
        project = write_project(home / PROJECT)
        user.manor(project, "setup", *cluster.names[:node_count])
        user.manor(project, "deploy")
        (host,) = {volume["node"] for volume in json.loads(user.manor(project, "volumes", "--json"))}
        spare = next(name for name in cluster.names if name != host)
        patch.setenv("MANOR_TEST_WEED", weed)
        repository = (
            s3_repository(cluster, spare, patch) if os.path.exists(weed) else sftp_repository(cluster, spare, home)
        )
        site = _Site(user, project, host, spare, repository)
        site.sql("create table orders (number int primary key)")
        yield site


def _loss(site: _Site, size: Size, *, kind: str, node_count: int, at_most: float) -> Iterator[Row]:
    cluster = site.user.cluster
    with orders(cluster.address(site.host)) as acknowledged:
        wait_until("the first order", lambda: bool(acknowledged), within_s=_WITHIN_S)
        key = re.search(r"recovery key: (\w+)", site.set_window("7d"))[1]
        if size is Size.FULL:
            _await_next_upload(site, kind)
        cluster.kill_node(site.host)
    restore_s = _restore_on_others(site) if node_count > 1 else _restore_on_new_cluster(site, key)
    listed = site.sql("select number from orders") if kind == "rows" else site.manor("exec", "web", "ls", "/uploads")
    restored = set(map(int, listed.split()))
    lost = [at for number, at in acknowledged.items() if number not in restored]
    last_at = max(acknowledged.values())
    where = "one of three nodes" if node_count > 1 else "the only node"
    note = f"{len(lost)} of {len(acknowledged)}"
    yield Row(
        f"{kind} lost with the disk of {where}", last_at - min(lost, default=last_at), "s", note=note, at_most=at_most
    )
    yield Row("  `manor backup restore`", restore_s, "s")


def _await_next_upload(site: _Site, kind: str) -> None:
    """Return when the node has begun an upload after a whole interval without one."""
    volumes = site.user.cluster.file(site.host, _VOLUMES_DIRECTORY)
    if kind == "rows":
        node_pid = site.user.cluster.record.running[site.host].pid

        def is_uploading() -> bool:
            return _sum_over_processes(node_pid, [b"--tag=manor-wal,project"], lambda _: 1) > 0

        for _ in range(4 if is_uploading() else 3):  # the start of one, its end, and the start of the next
            _await_change(is_uploading)
    else:
        _await_change((volumes / _UPLOADS / "work").exists)


def _await_change(observe: Callable[[], object]) -> None:
    first, deadline = observe(), time.monotonic() + _WITHIN_S
    while observe() == first:
        if time.monotonic() > deadline:
            raise TimeoutError("the node has begun no upload")
        time.sleep(0.02)


def _restore_on_others(site: _Site) -> float:
    def is_known_dead() -> bool:
        overview = json.loads(site.user.manor(site.project, "status", "--json", status=None))
        return overview["leader"] not in (None, site.host) and overview["nodes"][site.host]["state"] == "dead"

    wait_until("the node's death", is_known_dead, within_s=_WITHIN_S)
    began_at = time.monotonic()
    site.manor("backup", "restore", PROJECT, "--lost", "--yes")
    return time.monotonic() - began_at


def _restore_on_new_cluster(site: _Site, key: str) -> float:
    home = site.project.parent
    (home / "key").write_text(key)
    site.user = Deployer(site.user.cluster, home / "second", trust=None)
    site.manor("setup", site.spare)
    site.manor("backup", "enable", *site.repository, f"--key-file={home / 'key'}")
    began_at = time.monotonic()
    site.manor("backup", "restore", PROJECT, "--yes")
    restore_s = time.monotonic() - began_at
    site.manor("deploy")
    return restore_s


def _pgbench(site: _Site, size: Size) -> Iterator[Row]:
    """A run lasts as long as the interval of uploads, so that it has one. The order of the runs cancels out drift."""
    scale, run_s, windows = (10, 46, ("off", "7d", "7d", "off")) if size is Size.FULL else (1, 2, ("off", "7d"))
    pgbench = partial(site.manor, "exec", "db", "busybox", "env", "PGUSER=shop", "PGDATABASE=shop", "pgbench")
    pgbench("--initialize", "--quiet", f"--scale={scale}")
    rates: dict[str, list[float]] = {"off": [], "7d": []}
    for window in windows:
        site.set_window(window)
        site.sql("checkpoint")
        rates[window].append(float(re.search(r"tps = ([0-9.]+)", pgbench("--client=4", f"--time={run_s}"))[1]))
        if window != "off" and not (continuity := site.continuity(_DATA)).is_wal:
            raise RuntimeError(f"the stream has ended: {continuity}")
    streamed, plain = statistics.mean(rates["7d"]), statistics.mean(rates["off"])
    runs = "; ".join(f"{window}: {', '.join(f'{rate:.0f}' for rate in own)}" for window, own in rates.items())
    note = f"{streamed / plain:.2f} of the transactions a second ({runs})"
    yield Row("pgbench: a transaction", 1000 / streamed, "ms", "no streaming", 1000 / plain, note=note, at_most=1 / 0.9)


def _idle(site: _Site, size: Size) -> Iterator[Row]:
    """Compare the backup daemon, its children, the receiver and the WAL sender with and without continuous backups."""
    plain_s, streamed_s = (30, 300) if size is Size.FULL else (2, 2)  # with a look at uploads and the repository
    site.set_window("off")
    plain_percent, plain_mib, _ = _usage(site, plain_s)
    site.set_window("7d")
    percent, node_mib, database_mib = _usage(site, streamed_s)
    yield Row("memory for each database: receiver and WAL sender", database_mib, "MiB", at_most=20)
    yield Row("  once for each node", node_mib - plain_mib, "MiB", note="restic runs only during an upload")
    yield Row("added CPU of an idle project", percent - plain_percent, "% of a core", at_most=1)


def _usage(site: _Site, seconds: int) -> tuple[float, float, float]:
    """Return the CPU in percent, and the median proportional memory of the node's and of the database's processes."""
    time.sleep(min(seconds, 15))  # the daemon's start, and a first base, are no idle work
    node_pid = site.user.cluster.record.running[site.host].pid
    total = partial(_sum_over_processes, node_pid)
    began_at, cpu_before_s = time.monotonic(), total(_NODE_PROCESSES + _DATABASE_PROCESSES, _cpu_s_with_children)
    samples = []
    for _ in range(10):
        time.sleep(seconds / 10)
        samples.append((total(_NODE_PROCESSES, _pss_mib), total(_DATABASE_PROCESSES, _pss_mib)))
    cpu_s = total(_NODE_PROCESSES + _DATABASE_PROCESSES, _cpu_s_with_children) - cpu_before_s
    node_mib, database_mib = map(statistics.median, zip(*samples, strict=True))
    return 100 * cpu_s / (time.monotonic() - began_at), node_mib, database_mib


def _sum_over_processes(node_pid: int, names: Sequence[bytes], measure: Callable[[Path], float]) -> float:
    total = 0.0
    for pid in process.descendants(node_pid):
        directory = Path(f"/proc/{pid}")
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            if any(name in (directory / "cmdline").read_bytes() for name in names):
                total += measure(directory)
    return total


def _cpu_s_with_children(directory: Path) -> float:
    ticks = (directory / "stat").read_text().rpartition(")")[2].split()[11:15]
    return sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")


def _pss_mib(directory: Path) -> float:
    found = re.search(r"^Pss: +(\d+)", (directory / "smaps_rollup").read_text(), re.MULTILINE)
    return int(found[1]) / 1024 if found else 0.0
