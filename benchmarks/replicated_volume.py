"""A replicated volume on three real nodes: commit latency beside a local disk and plain RBD, memory, and failover.

The nodes share this machine's disk and have no network delay. They map images through librbd and FUSE.

New files pay for the `sync` mount, which keeps uploads that are never flushed.
"""

from __future__ import annotations

import contextlib
import io
import os
import statistics
import tempfile
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path

from benchmarks.measure import Row, Size, in_turn, seconds
from manor.host.ceph.config import CEPH_CONF
from manor.host.ceph.pool import MAP_OPTIONS
from manor.host.volumes.attached import attached_path
from tests.data.storage.testbed import StorageBed, open_testbed

_PLAIN_RBD = f"""
mkdir /mnt/local
for mode in sync async; do
    rbd --conf={CEPH_CONF} create --size=256M --image-feature=layering,exclusive-lock $mode
    device=$(rbd --conf={CEPH_CONF} --id=manor device map --options={MAP_OPTIONS} manor/$mode)
    mkfs.ext4 -q -T default -E nodiscard,assume_storage_prezeroed=1 $device
    mount --mkdir -o $mode,noatime $device /run/manor-storage/mounts/$mode
done
"""
_PAGE = os.urandom(8192)


def _log_commit(directory: Path) -> None:
    """What PostgreSQL does for a commit: overwrite a page of its log, and flush it."""
    with open(os.open(directory / "log", os.O_WRONLY | os.O_CREAT), "wb", buffering=0) as log:
        log.write(_PAGE)
        os.fdatasync(log.fileno())


def _upload(directory: Path) -> None:
    with open(directory / os.urandom(8).hex(), "wb", buffering=0) as file:
        file.write(_PAGE)
        os.fsync(file.fileno())


def _milliseconds(work: Callable[[Path], None], directory: Path) -> float:
    return 1000 * seconds(partial(work, directory))


def _latencies(bed: StorageBed, runs: int) -> Iterator[Row]:
    node = bed.holder()
    bed.cluster.run(node, "sh", "-ec", _PLAIN_RBD)
    places = (
        bed.cluster.run(node, "realpath", str(attached_path("ledger/files"))).strip(),
        "/mnt/local",
        "/run/manor-storage/mounts/async",
        "/run/manor-storage/mounts/sync",
    )
    for what, work in (("commit to a database's log", _log_commit), ("new file of 8 KiB, flushed", _upload)):
        timers = (partial(_milliseconds, work, bed.cluster.file(node, place)) for place in places)
        ours, local, plain, plain_sync = in_turn(runs, *timers)
        yield Row(what, ours, "ms", "a local volume", local)
        yield Row(what, ours, "ms", "plain RBD", plain, at_most=1.1 if work is _log_commit else None)
        yield Row(what, ours, "ms", "plain RBD mounted sync", plain_sync, at_most=1.1)


def _memory_mib(bed: StorageBed, unit: str) -> float:
    script = f"grep ^Pss: /proc/$(systemctl show --value -p MainPID {unit})/smaps_rollup"
    return int(bed.cluster.run(bed.holder(), "sh", "-c", script).split()[1]) / 1024


def _outage_s(bed: StorageBed, *, of_holder: bool) -> float:
    bed.wait_until_healthy()
    bed.check()
    holder = bed.holder()
    with bed.powered_off(holder if of_holder else bed.others(holder)[0]):
        return bed.check()


def _measure(bed: StorageBed, size: Size) -> Iterator[Row]:
    bed.enable()
    bed.deploy()
    yield from _latencies(bed, 300 if size is Size.FULL else 3)
    ceph = _memory_mib(bed, "manor-ceph-mon") + _memory_mib(bed, "manor-ceph-osd")
    ours = ceph + _memory_mib(bed, "manor-storage")
    yield Row("memory of a storage node, with small caches", ours, "MiB", "Ceph alone", ceph, at_most=1.1)
    with bed.traffic.running():
        for what, of_holder in (("the volume's node", True), ("another node", False)):
            times = [_outage_s(bed, of_holder=of_holder) for _ in range(3 if size is Size.FULL else 1)]
            note = f"{min(times):.0f} to {max(times):.0f} s"
            yield Row(f"no writes after a power loss of {what}", statistics.median(times), "s", note=note, at_most=60)


def run(size: Size) -> Iterable[Row]:
    with (
        tempfile.TemporaryDirectory(dir="/var/tmp") as directory,
        contextlib.redirect_stdout(io.StringIO()),
        open_testbed(Path(directory)) as bed,
    ):
        return list(_measure(bed, size))
