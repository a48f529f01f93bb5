"""`manor push` to one node and to ten, beside `rsync --archive` to a local directory.

The daemons are real and listen on loopback, so all nodes share this machine's CPUs and disk. A node verifies every new
file and syncs to disk. rsync does neither, so it is timed twice: until it exits, and until its copy is on disk too.
The sender's start (Python and its imports) is not timed.

An *image* has the index of hashes that vagga writes during a build, as in every `manor deploy`. A *directory* has none,
so the sender hashes all of it. MANOR_BENCH_FILES sets the number of small files (default 20,000).
"""

from __future__ import annotations

import contextlib
import io
import os
import subprocess
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from benchmarks import children
from benchmarks.measure import Row, Size, in_turn, seconds
from manor.cli.projects.push import main
from manor.host.kernel import namespaces
from manor.host.kernel.file_systems import sync_file_system
from manor.http.trust.keys import generate_key
from manor.vagga.image_store.layers import normalize_layer
from tests.verwalter.cluster import ALONE, SETTINGS, Cluster, with_sandbox
from tests.waiting import wait_until


def run(size: Size) -> Iterable[Row]:
    nodes, files, runs = (10, 2_000, 3) if size is Size.FULL else (3, 20, 1)
    many = int(os.environ.get("MANOR_BENCH_FILES", 10 * files))
    with running_nodes(1) as cluster:
        for kind, count, file_bytes in (("image", files, 50_000), ("directory", files, 50_000), ("image", many, 5_000)):
            image = Image(cluster, f"{kind}{file_bytes}", count, file_bytes, is_indexed=kind == "image")
            new, shared = partial(image.push, every=1), partial(image.push, every=20)
            new_s, rsync_s, sync_s, shared_s, linked_s = in_turn(
                runs, new, image.rsync, image.sync, shared, partial(image.rsync, link=True)
            )
            yield Row(f"{kind}, {image.shape}, to one node", new_s, "s", "rsync", rsync_s, at_most=1)
            yield Row("  the same", new_s, "s", "rsync and sync", rsync_s + sync_s)
            yield Row("  95 % already there", shared_s, "s", "rsync of all", rsync_s, note="goal: 0.1 x")
            yield Row("  the same", shared_s, "s", "rsync --link-dest", linked_s)
            links_s = seconds(partial(children.run, ["cp", "-al", str(image.root), f"{image.root}.links"]))
            yield Row("  `cp -al` of the tree, for scale", links_s, "s", "rsync of all", rsync_s)
    with running_nodes(nodes) as cluster:
        image = Image(cluster, "image", files, 50_000)
        one_s = image.push("--nodes", "node1", every=1)
        yield Row(f"image, {image.shape}, to {nodes} nodes; one run", image.push(every=1), "s", "one node", one_s)
    namespace = namespaces.new_network_namespace()
    try:
        yield from namespaces.in_network_namespace(
            namespace, lambda: list(over_slow_link({files: 50_000, many: 5_000}))
        )
    finally:
        os.close(namespace)


def over_slow_link(shapes: Mapping[int, int]) -> Iterable[Row]:
    """One run for each number and size of files, beside an rsync daemon, on a loopback as slow as an office uplink."""
    children.run(["ip", "link", "set", "lo", "up"])
    children.run(
        ["tc", "qdisc", "add", "dev", "lo", "root", "tbf", "rate", "100mbit", "burst", "256kb", "limit", "4mb"]
    )
    with running_nodes(1) as cluster:
        place = cluster.directory
        (place / "rsyncd.conf").write_text(f"[copy]\npath = {place}\nread only = no\nuid = 0\nreverse lookup = no\n")
        daemon = ["rsync", "--daemon", "--no-detach", f"--config={place}/rsyncd.conf"]
        with children.running(daemon, log=place / "rsyncd.log"):
            probe = partial(subprocess.run, ["rsync", "rsync://127.0.0.1"], capture_output=True)
            wait_until(lambda: probe().returncode == 0, "the rsync daemon")
            for files, file_bytes in shapes.items():
                image = Image(cluster, f"image{files}", files, file_bytes)
                new_s, copy = image.push(every=1), f"rsync://127.0.0.1/copy/{files}"
                rsync_s = seconds(partial(children.run, ["rsync", "--archive", f"{image.root}/", copy]))
                yield Row(f"image, {image.shape}, at 100 Mbit/s", new_s, "s", "rsync", rsync_s, note="goal: 1 x")
                shared_s = image.push(every=20)
                yield Row("  95 % already there", shared_s, "s", "rsync of all", rsync_s, note="goal: 0.1 x")


@contextlib.contextmanager
def running_nodes(count: int) -> Iterator[Cluster]:
    with tempfile.TemporaryDirectory(prefix="manor-bench-") as name:
        place, names = Path(name).resolve(), [f"node{number}" for number in range(1, count + 1)]
        (place / "cluster.key").touch(mode=0o600)
        (place / "cluster.key").write_text(generate_key() + "\n")
        with contextlib.closing(Cluster(place, names, ALONE if count == 1 else SETTINGS)) as cluster:
            with_sandbox(cluster)
            cluster.start()
            cluster.wait_leader()
            wait_until(lambda: all(one["report"] for one in cluster.ask("node1", "nodes")[1].values()), "all reports")
            yield cluster


@dataclass
class Image:
    cluster: Cluster
    name: str
    files: int
    file_bytes: int
    is_indexed: bool = True
    version: int = 0

    @property
    def root(self) -> Path:
        return self.cluster.directory / self.name / "root"

    @property
    def shape(self) -> str:
        return f"{self.files * self.file_bytes / 1e6:.0f} MB in {self.files} files"

    def change(self, *, every: int) -> list[str]:
        """Make the next version, and return the arguments that push it."""
        root, self.version = self.root, self.version + 1
        for number in range(0, self.files, every):
            if number % 40 == 0:
                os.makedirs(f"{root}/{number // 40}", exist_ok=True)
            with open(os.open(f"{root}/{number // 40}/{number}", os.O_WRONLY | os.O_CREAT, 0o644), "wb", 0) as file:
                file.write(os.urandom(self.file_bytes))
        if self.is_indexed:
            index = normalize_layer(root, epoch=2**32)  # keeps the mtimes, by which rsync finds changes
            root.with_name("files").write_text("".join(entry.line(path) for path, entry in index.items()))
        sync_file_system(root)  # or the node's syncfs would pay for writing the source, too
        url = f"http://{self.cluster.address['node1']}:{self.cluster.port}"
        return [str(root), "--sandbox", "site", "--name", f"{self.name}.{self.version}", "--url", url]

    def push(self, *options: str, every: int) -> float:
        return time_push([*self.change(every=every), *options])

    def sync(self) -> float:
        return seconds(lambda: sync_file_system(self.root))

    def rsync(self, *, link: bool = False) -> float:
        """Copy this version. With `link`, unchanged files become hard links to the copy of the previous one."""
        options = [f"--link-dest={self.root}.{self.version - 1}", "--modify-window=-1"] if link else []
        words = ["rsync", "--archive", *options, f"{self.root}/", f"{self.root}.{self.version}/"]
        return seconds(lambda: subprocess.run(words, check=True))


def time_push(words: list[str]) -> float:
    def push() -> None:
        status = main(words)
        assert status == 0, f"status {status}"

    with contextlib.redirect_stdout(io.StringIO()):
        return seconds(push)
