"""A directory repository after a simulated week of continuous backups, at one and at ten times the data. No nodes.

A real PostgreSQL runs pgbench, and the real spool, uploader, bases and increments store it with restic, dated as if
that took a week. restic needs about a second for each run, and a week has 16,000. So only the snapshots that the
retention keeps are made: a base for each day, the WAL of each hour, the last ten minutes' uploads, and the thinned
increments. The data of superseded snapshots, which each night's prune frees, is not counted. PostgreSQL takes one
checkpoint for each hour, where a real one takes twelve and so writes more whole pages.

The restore is the slowest one, of the end of a day: it downloads the base, a day's WAL and the uploads, and replays.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import random
import tempfile
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import msgspec
from msgspec.structs import replace

from benchmarks.chrooted_postgres import Postgres, install_postgres
from benchmarks.measure import Row, Size, in_turn, seconds
from manor.data.backup import restore
from manor.data.backup.continuous import increments, moments, retention, wal_files
from manor.data.backup.continuous.base import take_base
from manor.data.backup.continuous.model import Listing, Stream
from manor.data.backup.continuous.repository import list_continuous
from manor.data.backup.continuous.spool import Spool
from manor.data.backup.continuous.uploader import UPLOAD_EVERY_S, Uploader
from manor.data.backup.node import Node, now_ms
from manor.data.backup.restic import Restic
from manor.data.backup.snapshots import BackupSnapshot, IncrementBackup
from manor.host.backup_settings import WINDOW_S, BackupConfig, Repository
from tests.data.backup.places import node_at

_DATA, _UPLOADS = "shop/data", "shop/uploads"
_HOUR_MS = 3_600_000
_WINDOW_MS = int(1000 * WINDOW_S)
_TRANSACTIONS_PER_HOUR = 200  # this and the next are for pgbench's scale 1, a database of about 40 MB
_UPLOADED_BYTES_PER_HOUR = 200_000
_UPLOAD_BYTES = 10_000


class _Figures(NamedTuple):
    megabytes: float
    files: int
    list_s: float
    restore_s: float
    snapshots: int
    files_per_upload: int


def run(size: Size) -> Iterable[Row]:
    duration_ms, factors = (_WINDOW_MS, (1, 10)) if size is Size.FULL else (_HOUR_MS // 10, (1, 2))
    with tempfile.TemporaryDirectory(prefix="manor-bench-", dir="/var/tmp") as place:
        now = now_ms()
        weeks = [_Week(Path(place, str(factor)), factor, now - duration_ms, now) for factor in factors]
        with multiprocessing.get_context("fork").Pool(len(weeks)) as pool:
            files_per_upload = pool.map(_Week.simulate, weeks)
        small, large = (week.measure(count) for week, count in zip(weeks, files_per_upload, strict=True))
    note = f"{small.snapshots} snapshots; one upload of WAL writes {small.files_per_upload} files and a lock"
    rows = (("the repository", "MB", note), ("its files", "files", ""), ("listing it", "s", ""), ("a restore", "s", ""))
    for (what, unit, note), one, ten in zip(rows, small, large, strict=False):
        yield Row(f"after a week: {what}", one, unit, note=note)
        yield Row(f"  with {factors[1]} times the data", ten, unit, "the above", one, at_most=factors[1])


@dataclass(frozen=True)
class _Week:
    root: Path
    factor: int
    since: int
    until: int

    @property
    def _node(self) -> Node:
        return node_at(self.root)

    def simulate(self) -> int:
        """Fill the repository, and return how many files the last upload of WAL has added."""
        self._create_node()
        self._store_increments()
        install_postgres(self.root)
        server = Postgres(self.root, self._node.target(_DATA).path)
        server.initialize()
        with server.running():
            server.run("pgbench", "--initialize", "--quiet", f"--scale={self.factor}")
            files_per_upload = self._store_stream(server)
            (self.root / "rows").write_text(server.sql("select count(*) from pgbench_history"))
        listing = list_continuous(self._node.restic())
        for key in (_DATA, _UPLOADS):
            if expired := retention.expired(
                listing.of_volume(key), now=self.until, window_ms=_WINDOW_MS, keeps_last=True
            ):
                self._node.restic().run_unlocking(["forget", "--quiet", "--prune", *expired])
        return files_per_upload

    def measure(self, files_per_upload: int) -> _Figures:
        restic = self._node.restic()
        (list_s,) = in_turn(3, lambda: seconds(lambda: moments.spans(list_continuous(restic))))
        listing = list_continuous(restic)
        files = self._files()
        return _Figures(
            megabytes=sum(file.stat().st_size for file in files) / 1e6,
            files=len(files),
            list_s=list_s,
            restore_s=seconds(lambda: self._restore(listing)),
            snapshots=len(listing.pieces) + len(listing.bases) + len(listing.increments),
            files_per_upload=files_per_upload,
        )

    def _create_node(self) -> None:
        node = self._node
        (self.root / "volumes" / _UPLOADS).mkdir(parents=True)
        (self.root / "sandboxes").mkdir()
        (self.root / "sandboxes/shop.yaml").write_text(f"volumes-dir: {self.root}/volumes/shop\n")
        node.master.write_text("{}\n")
        repository = Repository(location=str(self.root / "repository"), key="key")
        node.config_file.write_bytes(msgspec.json.encode(BackupConfig(repository=repository, cluster="benchmark")))
        node.restic().run(["init"])

    def _files(self) -> list[Path]:
        return [path for path in (self.root / "repository").rglob("*") if path.is_file()]

    def _store_increments(self) -> None:
        volume, generator = self._node.target(_UPLOADS).path, random.Random(1)
        count = 0
        for moment in self._kept_increments():
            due = self.factor * _UPLOADED_BYTES_PER_HOUR * (moment - self.since) // _HOUR_MS // _UPLOAD_BYTES
            for number in range(count, count := max(due, count + 1)):
                (volume / str(number)).write_bytes(generator.randbytes(_UPLOAD_BYTES))
            with _dated(moment):
                increments.back_up_changes(self._node, _UPLOADS, is_streamable=False)

    def _kept_increments(self) -> list[int]:
        """Return the times of the increments that the retention keeps."""
        times = range(self.since, self.until, int(1000 * increments.EVERY_S))
        identity = {"volume": _UPLOADS, "node": "", "cluster": "", "method": "live"}
        listing = Listing(increments=[IncrementBackup(id=str(at), time=at, sequence=at, **identity) for at in times])
        expired = retention.expired(listing, now=self.until, window_ms=_WINDOW_MS, keeps_last=True)
        return [at for at in times if str(at) not in expired]

    def _store_stream(self, server: Postgres) -> int:
        spool = self._create_spool(server)
        uploader = Uploader(self._node, spool)
        recent = range(self.until, max(self.since, self.until - 600_000), -int(1000 * UPLOAD_EVERY_S))
        previous = self.since
        for moment in sorted({*range(self.since, self.until, _HOUR_MS), *recent}):
            transactions = max(1, self.factor * _TRANSACTIONS_PER_HOUR * (moment - previous) // _HOUR_MS)
            server.run("pgbench", "--no-vacuum", f"--transactions={transactions}", "--random-seed", str(moment))
            hours, within_hour_ms = divmod(moment - self.since, _HOUR_MS)
            file_count = len(self._files())
            if not within_hour_ms:
                server.sql("checkpoint")
            with _dated(moment):
                if not within_hour_ms and hours % 24 == 0 and moment < self.until:
                    base = replace(take_base(self._node, spool.stream), time=moment)
                    spool.piece = replace(spool.piece, bases=(*spool.piece.bases, base))
                _receive(spool, server.directory, moment)
                _upload(uploader)
            if not within_hour_ms:
                spool.drop_before(spool.piece.end)
            previous = moment
        return len(self._files()) - file_count

    def _create_spool(self, server: Postgres) -> Spool:
        server.sql("checkpoint")
        control = wal_files.read_control(server.directory, ".")
        segment_bytes, page_bytes = wal_files.read_sizes(server.directory, ".", control)
        stream = Stream(
            id="0" * 16,
            volume=_DATA,
            cluster="benchmark",
            volume_id="",
            generation=0,
            node=self._node.name,
            repository="",
            directory=".",
            system_id=str(control.system_id),
            timeline=control.timeline,
            segment_bytes=segment_bytes,
            page_bytes=page_bytes,
        )
        return Spool.create(self.root / "spools", stream, stream.segment_start(control.redo), inode=0)

    def _restore(self, listing: Listing) -> None:
        uploads, data = (
            max(moments.candidates(listing.of_volume(key), None), key=_time_of) for key in (_UPLOADS, _DATA)
        )
        restored_uploads = restore.fetch(self._node, uploads, self.root / "fetched-uploads").data
        server = Postgres(self.root, self.root / "restored")
        restore.fetch(self._node, data, self.root / "fetched-data").data.rename(server.directory)
        with server.running():
            rows = server.sql("select count(*) from pgbench_history")
        has_uploads = set(os.listdir(restored_uploads)) == set(os.listdir(self._node.target(_UPLOADS).path))
        if rows != (self.root / "rows").read_text() or not has_uploads:
            raise RuntimeError("the restore lacks rows or uploads")


def _time_of(snapshot: BackupSnapshot) -> int:
    return snapshot.time


def _dated(moment: int) -> contextlib.AbstractContextManager[object]:
    """Give the snapshots that are made meanwhile this time."""
    run_unlocking = Restic.run_unlocking

    def run_dated(restic: Restic, words: Sequence[str], **options: Any) -> bytes:
        date = [f"--time={datetime.fromtimestamp(moment / 1000):%F %T}"] if words[0] == "backup" else []
        return run_unlocking(restic, [*words, *date], **options)

    return patch.object(Restic, "run_unlocking", run_dated)


def _receive(spool: Spool, data_directory: Path, moment: int) -> None:
    """Copy the server's new WAL into the spool, as the receiver would."""
    stream = spool.stream
    end = wal_files.server_end(data_directory, stream, spool.piece.end)
    while (position := spool.piece.end) < end:
        with (data_directory / "pg_wal" / stream.segment_name(position)).open("rb") as file:
            spool.add(position, os.pread(file.fileno(), end - position, position % stream.segment_bytes))
    spool.piece = replace(spool.piece, until=moment)


def _upload(uploader: Uploader) -> None:
    uploader.start_if_due(is_forced=True)
    while uploader.uploaded != uploader.spool.piece:
        if uploader.failure is not None:
            raise RuntimeError(uploader.failure.text)
        time.sleep(0.01)
        uploader.collect()
