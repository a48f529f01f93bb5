"""A node's backup and restore of a volume of random 1 MB files, beside plain restic; directory repositories.

Each time is the best of two runs on new repositories. Both restores include a flush to disk. SSH and the restart of
services, which `manor backup` adds, are not measured.
"""

from __future__ import annotations

import os
import random
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterable
from pathlib import Path

import msgspec

from benchmarks.measure import Row, Size
from manor.data.backup import restore, take
from manor.data.backup.node import Node
from manor.host.backup_settings import BackupConfig, Repository
from manor.host.kernel.file_systems import sync_file_system

KEY = "shop/data"
FILE_BYTES = 1_000_000


def run(size: Size) -> Iterable[Row]:
    for megabytes in (100, 1000) if size is Size.FULL else (2,):
        runs = [_measure(megabytes) for _ in range(2 if size is Size.FULL else 1)]
        backup_s, plain_backup_s, restore_s, plain_restore_s, added_mb = map(min, zip(*runs, strict=True))
        yield Row(f"{megabytes} MB: backup", backup_s, "s", "restic", plain_backup_s, at_most=1.3)
        yield Row("  restore", restore_s, "s", "restic", plain_restore_s, at_most=1.3)
        yield Row("  uploaded after 1 % changed", added_mb, "MB", "the volume", megabytes, at_most=0.05)


def _measure(megabytes: int) -> tuple[float, ...]:
    with tempfile.TemporaryDirectory() as directory:
        root, generator = Path(directory), random.Random(1)
        node = _make_node(root)
        volume = node.target(KEY).path
        for number in range(megabytes):
            (volume / str(number)).write_bytes(generator.randbytes(FILE_BYTES))

        def restic(*words: str | Path) -> None:
            command = ["restic", f"--repo={root}/plain", f"--cache-dir={root}/cache", *words]
            subprocess.run(command, env=os.environ | {"RESTIC_PASSWORD": "key"}, check=True, capture_output=True)

        def plain_restore() -> None:
            restic("restore", "latest", "--target", root / "restored")
            sync_file_system(root)

        restic("init")
        times = [_timed(root, lambda: take.back_up(node, KEY)), _timed(root, lambda: restic("backup", volume))]
        [snapshot] = node.restic().snapshots(KEY)
        times += [_timed(root, lambda: restore.stage(node, snapshot, KEY, "transfer")), _timed(root, plain_restore)]
        before = _megabytes_in(root / "repository")
        for number in range(0, megabytes, 100):
            (volume / str(number)).write_bytes(generator.randbytes(FILE_BYTES))
        take.back_up(node, KEY)
        return *times, _megabytes_in(root / "repository") - before


def _make_node(root: Path) -> Node:
    (root / "volumes" / KEY).mkdir(parents=True)
    (root / "sandboxes").mkdir()
    (root / "sandboxes/shop.yaml").write_text(f"volumes-dir: {root}/volumes/shop\n")
    (root / "master.yaml").write_text("{}\n")
    node = Node(
        master=root / "master.yaml",
        config_file=root / "backup.json",
        status_file=root / "status.json",
        schedule_file=root / "schedule.json",
        directory=root / "backup",
    )
    config = BackupConfig(repository=Repository(location=str(root / "repository"), key="key"), cluster="benchmark")
    node.config_file.write_bytes(msgspec.json.encode(config))
    node.restic().run(["init"])
    return node


def _timed(root: Path, action: Callable[[], object]) -> float:
    sync_file_system(root)
    started_at = time.monotonic()
    action()
    return time.monotonic() - started_at


def _megabytes_in(directory: Path) -> float:
    return sum(path.stat().st_size for path in directory.rglob("*") if path.is_file()) / 1e6
