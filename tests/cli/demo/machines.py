"""Clusters of fresh demo nodes for tests. Only the base image is kept afterwards."""

from __future__ import annotations

import contextlib
import itertools
import os
import string
import subprocess
import threading
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from manor.cli.demo.base_image import base_tree
from manor.cli.demo.cluster import Cluster, clean
from manor.cli.demo.main import CACHE
from manor.cli.demo.state_file import NoCluster

_LETTERS = itertools.cycle(string.ascii_lowercase)
_booted: list[Cluster] = []


def label() -> str:
    """A name for a new cluster."""
    return f"t{os.getpid() % 1_000_000}{next(_LETTERS)}"


def journals() -> str:
    """The last lines of manor's daemons on the nodes of this process, read from their disks."""
    command = ["journalctl", "--quiet", "--lines=30", "--unit=lithos", "--unit=verwalter", "--unit=cantal", "--merge"]
    return "".join(
        subprocess.run(["chroot", cluster.spec(name).disk, *command], capture_output=True).stdout.decode(
            errors="replace"
        )
        for cluster in _booted
        for name in cluster.names
    )


@contextlib.contextmanager
def machines(
    count: int, directory: Path | None = None, kept: Mapping[str, Path] = {}, base: Path | None = None, prepare=None
) -> Iterator[Cluster]:
    """Yield a cluster of `count` booted nodes. `kept`: as for `Cluster.create`.

    `prepare` gets the cluster before its first boot, and returns the one to use.
    """
    own = label()
    place = directory or Path(f"/var/lib/manor-test-cluster-{own}")
    base = base or base_tree(CACHE, lambda line: None)
    cluster = Cluster.create(place, label=own, count=count, kept=kept)
    try:
        for name in cluster.names:
            cluster.make_disk(name, base)
        if prepare is not None:
            cluster = prepare(cluster)
        with ThreadPoolExecutor() as pool:
            list(pool.map(cluster.start_node, cluster.names))
        _booted.append(cluster)
        try:
            yield cluster
        except Exception:
            print(journals())
            raise
        finally:
            _booted.remove(cluster)
    finally:
        with contextlib.suppress(NoCluster):
            stopped = Cluster.open(place)
            for name in stopped.names:
                stopped.kill_node(name)
        with contextlib.suppress(FileNotFoundError):
            (place / "nodes").rename(place / "deleted")
        clean(place)
        deleting = threading.Thread(target=subprocess.run, args=[["rm", "-rf", "--one-file-system", place]])
        deleting.start()  # disks full of images take a minute, which the next test need not wait for
        if directory is not None:
            deleting.join()


@contextlib.contextmanager
def rebooting(cluster, off_s=0):
    """Start each node again that shuts down: in a PID namespace, a reboot only ends its processes."""
    done = threading.Event()

    def watch():
        while not done.wait(0.2):
            for name in [name for name in cluster.record.running if not cluster.is_alive(name)]:
                cluster.kill_node(name)
                done.wait(off_s)
                cluster.start_node(name)

    with ThreadPoolExecutor(1) as pool:
        watcher = pool.submit(watch)
        try:
            yield
        finally:
            done.set()
        watcher.result()
