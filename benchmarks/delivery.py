"""`manor push` to one node and to ten, beside `rsync --archive` to a local directory.

The daemons are real and listen on loopback, so all nodes share this machine's CPUs and disk. A push also hashes on both
sides and syncs to disk; rsync does neither. MANOR_BENCH_FILES sets the number of small files (default 20,000).
"""

from __future__ import annotations

import contextlib
import io
import os
import subprocess
import tempfile
from collections.abc import Iterable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from benchmarks.measure import Row, Size, in_turn, seconds
from manor.cli.push import main
from manor.kernel.file_systems import sync_file_system
from manor.trust.keys import generate_key
from tests.verwalter.cluster import Cluster, until, with_sandbox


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
        url = f"http://{cluster.address[leader]}:{cluster.port}"
        many = int(os.environ.get("MANOR_BENCH_FILES", 10 * files))
        for count, file_bytes in ((files, 50_000), (many, 5_000)):
            image = _Image(place / f"image{count}x{file_bytes}", count, file_bytes)
            shape, to_one = f"{count * file_bytes / 1e6:.0f} MB in {count} files", ("--url", url, "--nodes", leader)
            new_s, similar_s, rsync_s = in_turn(
                runs, partial(image.push, 1, *to_one), partial(image.push, 20, *to_one), image.rsync
            )
            yield Row(f"{shape} to one node", new_s, "s", "rsync", rsync_s)
            yield Row(f"{shape}, 95 % already there", similar_s, "s", "rsync of all", rsync_s)
            if count == files:
                (all_s,) = in_turn(runs, partial(image.push, 1, "--url", url))
                yield Row(f"{shape} to {nodes} nodes", all_s, "s", "one node", new_s)


@dataclass
class _Image:
    root: Path
    files: int
    file_bytes: int
    version: int = 0

    def push(self, change_every: int, *options: str) -> float:
        self.version += 1
        for number in range(0, self.files, change_every):
            path = self.root / f"{number // 40}/{number}"
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(os.urandom(self.file_bytes))
        sync_file_system(self.root)  # or the node's syncfs would pay for writing the source, too
        words = [str(self.root), "--sandbox", "site", "--name", f"{self.root.name}.{self.version}", *options]
        with contextlib.redirect_stdout(io.StringIO()):
            return seconds(lambda: _succeeds(main(words)))

    def rsync(self) -> float:
        words = ["rsync", "--archive", f"{self.root}/", f"{self.root}.copy{self.version}/"]
        return seconds(lambda: subprocess.run(words, check=True))


def _succeeds(status: int) -> None:
    assert status == 0, f"status {status}"
