"""`manor push` to one node and to ten, beside rsync to one directory.

The daemons are real, on loopback addresses. They share the processors and the disk of this machine, which ten machines
would not.
"""

from __future__ import annotations

import contextlib
import io
import os
import random
import subprocess
import tempfile
from collections.abc import Callable, Iterable
from pathlib import Path

from benchmarks.measure import Row, Size, in_turn, seconds
from manor.cli.push import main
from manor.trust.keys import generate_key
from tests.verwalter.cluster import Cluster, until, with_sandbox

FILE_BYTES = 50_000


def run(size: Size) -> Iterable[Row]:
    nodes, files, runs = (10, 2_000, 3) if size is Size.FULL else (3, 20, 1)
    with tempfile.TemporaryDirectory(prefix="manor-bench-") as name, contextlib.ExitStack() as stack:
        place = Path(name).resolve()
        (place / "cluster.key").touch(mode=0o600)
        (place / "cluster.key").write_text(generate_key() + "\n")
        cluster = Cluster(place, [f"node{number}" for number in range(1, nodes + 1)])
        with_sandbox(cluster)
        stack.callback(cluster.close)
        cluster.start()
        leader = cluster.wait_leader()
        until(lambda: all(one["report"] for one in cluster.ask(leader, "nodes")[1].values()), "all reports")
        made = iter(range(1_000))

        def image() -> Path:
            """Always another one: what is there already is not sent again."""
            root, rng = place / f"image.{next(made)}", random.Random(os.urandom(8))
            for number in range(files):
                path = root / f"{number % 50}/{number}"
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(rng.randbytes(FILE_BYTES))
            return root

        def push(*options: str) -> Callable[[], float]:
            def once() -> float:
                root = image()
                words = [str(root), "--sandbox", "site", "--name", root.name, *options]
                with contextlib.redirect_stdout(io.StringIO()):
                    return seconds(lambda: _succeeds(main([*words, "--url", url])))

            url = f"http://{cluster.address[leader]}:{cluster.port}"
            return once

        def rsync() -> float:
            root = image()
            words = ["rsync", "--archive", f"{root}/", f"{place}/copy.{root.name}/"]
            return seconds(lambda: subprocess.run(words, check=True))

        one_s, all_s, rsync_s = in_turn(runs, push("--nodes", leader), push(), rsync)
    megabytes = f"{files * FILE_BYTES / 1e6:.0f} MB in {files} files"
    yield Row(f"{megabytes} to one node", one_s, "s", "rsync", rsync_s)
    yield Row(f"{megabytes} to {nodes} nodes", all_s, "s", "one node", one_s)


def _succeeds(status: int) -> None:
    assert status == 0, f"status {status}"
