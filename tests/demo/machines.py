"""Clusters of fresh demo nodes for tests. Only the base image is kept afterwards."""

from __future__ import annotations

import contextlib
import os
import subprocess
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from manor.demo.base_image import base_tree
from manor.demo.cluster import Cluster, clean
from manor.demo.main import CACHE


def label() -> str:
    return f"t{os.getpid() % 1_000_000}"


@contextlib.contextmanager
def machines(
    count: int, directory: Path | None = None, kept: Mapping[str, Path] = {}, base: Path | None = None
) -> Iterator[Cluster]:
    """Yield a cluster of `count` booted nodes. `kept`: as for `Cluster.create`."""
    place = directory or Path(f"/var/lib/manor-test-cluster-{os.getpid()}")
    base = base or base_tree(CACHE, lambda line: None)
    cluster = Cluster.create(place, label=label(), count=count, kept=kept)
    try:
        for name in cluster.names:
            cluster.make_disk(name, base)
        with ThreadPoolExecutor() as pool:
            list(pool.map(cluster.start_node, cluster.names))
        yield cluster
    finally:
        clean(place)
        subprocess.run(["rm", "-rf", place], check=True)
