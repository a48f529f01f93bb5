"""Time and peak memory of `manor push` for images of 20,000 and 200,000 files of 200 bytes; one run each.

Each size gets a new node and a new sender. Memory is the peak resident size of the whole process. Otherwise the method
is that of `delivery`.
"""

from __future__ import annotations

import multiprocessing
import os
from collections.abc import Iterable
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

from benchmarks.delivery import Image, running_nodes, time_push
from benchmarks.measure import Row, Size


def run(size: Size) -> Iterable[Row]:
    few, figures = 20_000 if size is Size.FULL else 20, []
    for count in (few, 10 * few):
        with running_nodes(1) as cluster, ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as sender:
            image = Image(cluster, "image", count, 200)
            new_s, rsync_s = sender.submit(time_push, image.change(every=1)).result(), image.rsync()
            shared_s, linked_s = sender.submit(time_push, image.change(every=20)).result(), image.rsync(link=True)
            pids = sender.submit(os.getpid).result(), cluster.processes["node1"].pid
            figures.append((new_s, shared_s, *map(_peak_mib, pids)))
        yield Row(f"{count} files to one node", new_s, "s", "rsync", rsync_s)
        yield Row("  95 % already there", shared_s, "s", "rsync of all", rsync_s)
        yield Row("  the same", shared_s, "s", "rsync --link-dest", linked_s)
    labels = (("time", "s"), ("time, 95 % there", "s"), ("sender's memory", "MiB"), ("node's memory", "MiB"))
    for (what, unit), small, large in zip(labels, *figures, strict=True):
        yield Row(f"{10 * few} files: {what}", large, unit, f"{few} files", small, at_most=15)


def _peak_mib(pid: int) -> float:
    return int(Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0]) / 1024
