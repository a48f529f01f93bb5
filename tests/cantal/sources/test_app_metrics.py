"""Discovery of prometheus_client multiprocess files, including malformed and hostile ones."""

from __future__ import annotations

import json
import os
import random
import shutil
import signal
import struct
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from prometheus_client import CollectorRegistry
from prometheus_client.multiprocess import MultiProcessCollector

from manor.cantal.sources.app_metrics import DEFECTS_MAX, Limits
from tests.cantal.sources.manual_scanner import Scanned, open_descriptors

pytestmark = pytest.mark.system

WORKER = """
import os, sys, time
from prometheus_client import Counter, Gauge, Histogram, Summary
counter = Counter("requests", "Requests.", ["code"])
histogram = Histogram("took_seconds", "Time.", ["path"], buckets=(0.1, 1, 10))
summary = Summary("size_bytes", "Size.")
modes = "all liveall min livemin max livemax sum livesum mostrecent livemostrecent".split()
gauges = {mode: Gauge(f"level_{mode}", "Level.", ["kind"], multiprocess_mode=mode) for mode in modes}
def work(number):
    for i in range(number + 3):
        counter.labels("200").inc(); counter.labels(str(500 + number)).inc(0.1)
        histogram.labels("/").observe(i * number / 3); summary.observe(i * 1.1)
    for gauge in gauges.values():
        gauge.labels("x").set(number * 1.5 + 1)
number = int(sys.argv[1])
work(number)
print("ready", flush=True)
for line in sys.stdin:
    work(number)
    print("worked", flush=True)
"""


def watching(directory: Path, *workers: Worker, **options: Any) -> Scanned:
    """A scanner for whom there are no other processes: programs of other tests publish too."""
    proc = directory / "proc"
    proc.mkdir()
    for name in ("self", "stat"):
        (proc / name).symlink_to(f"/proc/{name}")
    show(directory, *workers)
    return Scanned(proc, directory / "no sys", **options)


def show(directory: Path, *workers: Worker) -> None:
    for worker in workers:
        pid = str(worker.process.pid)
        (directory / "proc" / pid).symlink_to(f"/proc/{pid}")


class Worker:
    """A process that publishes."""

    def __init__(self, directory: Path, number: int, **options: Any) -> None:
        environment = {"PROMETHEUS_MULTIPROC_DIR": str(directory), "PATH": os.environ["PATH"]}
        self.process = subprocess.Popen(
            [sys.executable, "-c", WORKER, str(number)],
            env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, **options,
        )  # fmt: skip
        self._heard("ready")

    def work(self) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write("\n")
        self.process.stdin.flush()
        self._heard("worked")

    def _heard(self, word: str) -> None:
        assert self.process.stdout is not None
        assert self.process.stdout.readline().strip() == word

    def end(self) -> None:
        self.process.kill()
        self.process.wait()
        for stream in (self.process.stdin, self.process.stdout):
            assert stream is not None
            stream.close()


@pytest.fixture
def workers(tmp_path: Path) -> Iterator[list[Worker]]:
    """Three of one program."""
    directory = tmp_path / "numbers"
    directory.mkdir()
    found = [Worker(directory, number) for number in range(3)]
    yield found
    for worker in found:
        if worker.process.poll() is None:
            worker.end()


def expected(directory: Path) -> dict[tuple[str, tuple[tuple[str, str], ...]], float]:
    """What the library's own collector shows."""
    registry = CollectorRegistry()
    MultiProcessCollector(registry, path=str(directory))
    return {
        (sample.name, tuple(sorted(sample.labels.items()))): sample.value
        for family in registry.collect()
        for sample in family.samples
    }


def measured(scanned: Scanned) -> dict[tuple[str, tuple[tuple[str, str], ...]], float]:
    found = scanned.ask('{__name__=~"(requests|took|size|level)_.*"}')
    hidden = ("__name__", "job", "container")
    return {
        (dict(labels)["__name__"], tuple(pair for pair in labels if pair[0] not in hidden)): value
        for labels, value in found.items()
    }


def test_the_numbers_are_those_of_the_library_itself(tmp_path: Path, workers: list[Worker]) -> None:
    scanned = watching(tmp_path, *workers).scan(2)
    wanted = expected(tmp_path / "numbers")
    scanned.until(lambda: measured(scanned).keys() == wanted.keys(), what="all series")
    assert measured(scanned) == pytest.approx(wanted)
    workers[1].process.send_signal(signal.SIGSTOP)
    workers[0].work()
    scanned.scan()
    assert measured(scanned) == pytest.approx(expected(tmp_path / "numbers"))


def test_a_worker_that_is_killed_and_replaced_takes_nothing_away(tmp_path: Path, workers: list[Worker]) -> None:
    scanned = watching(tmp_path, *workers)
    counters = 'sum by (__name__) ({__name__=~"requests_total|took_seconds_.*|size_.*"})'
    scanned.until(lambda: len(measured(scanned)) == len(expected(tmp_path / "numbers")))
    before = scanned.ask(counters)
    killed = workers[0].process.pid
    workers[0].end()
    scanned.scan()
    assert scanned.ask(counters) == before
    levels = {labels for name, labels in measured(scanned) if name in ("level_all", "level_liveall")}
    assert len(levels) == 2
    assert not any(("pid", str(killed)) in labels for labels in levels)
    assert measured(scanned)["level_livesum", (("kind", "x"),)] == pytest.approx(2.5 + 4.0)
    assert measured(scanned)["level_sum", (("kind", "x"),)] == pytest.approx(1.0 + 2.5 + 4.0)
    workers.append(Worker(tmp_path / "numbers", 0))
    show(tmp_path, workers[-1])
    scanned.until(lambda: sum(scanned.ask(counters).values()) > sum(before.values()))
    after = scanned.ask(counters)
    for file in (tmp_path / "numbers").glob("*.db"):
        file.unlink()
    scanned.until(lambda: not [target for target in open_descriptors().values() if f"{tmp_path}/numbers/" in target])
    assert scanned.ask(counters) == after


def test_links_pipes_and_foreign_files_are_named_and_not_read(tmp_path: Path, workers: list[Worker]) -> None:
    numbers, secret = tmp_path / "numbers", tmp_path / "secret.db"
    secret.write_bytes(entry("stolen_total", 1.0))
    (numbers / "counter_1.db").symlink_to(secret)
    os.mkfifo(numbers / "counter_2.db")
    os.mknod(numbers / "counter_3.db", 0o666 | 0o020000, os.makedev(1, 5))  # /dev/zero
    scanned = watching(tmp_path, *workers)
    scanned.until(lambda: len(defects(scanned)) == 3)
    scanned.until(lambda: ("requests_total", (("code", "200"),)) in measured(scanned))
    assert scanned.ask("stolen_total") == {}
    assert defects(scanned).keys() == {f"counter_{n}.db" for n in (1, 2, 3)}


def test_a_program_with_thousands_of_defects_does_not_displace_those_of_another(tmp_path: Path) -> None:
    programs = []
    for name in ("quiet", "noisy"):
        (tmp_path / name).mkdir()
        (tmp_path / f"{name}-server").symlink_to(shutil.which("cat"))
        environment = {"PROMETHEUS_MULTIPROC_DIR": str(tmp_path / name)}
        programs.append(subprocess.Popen([tmp_path / f"{name}-server"], env=environment, stdin=subprocess.PIPE))
    with programs[0], programs[1]:
        (tmp_path / "quiet/counter_quiet.db").touch()
        scanned = watching(tmp_path, *(SimpleNamespace(process=program) for program in programs))
        scanned.until(lambda: defects(scanned))
        for number in range(2000):
            (tmp_path / f"noisy/counter_{number}.db").touch()
        scanned.until(lambda: len(defects(scanned)) == DEFECTS_MAX)
        first = defects(scanned).keys()
        scanned.until(lambda: len(defects(scanned).keys() & first) <= 1)
        assert "counter_quiet.db" in defects(scanned)
        assert len(defects(scanned)) == DEFECTS_MAX


def defects(scanned: Scanned) -> dict[str, str]:
    """What is wrong with files, by their names."""
    return {Path(path).name: reason for path, reason in scanned.scanner.programs.defects}


def test_a_file_is_opened_with_the_rights_of_its_writer(open_directory: Path) -> None:
    numbers = open_directory / "numbers"
    numbers.mkdir()
    numbers.chmod(0o777)
    private = numbers / "counter_x.db"
    private.write_bytes(entry("private_total", 1.0))
    private.chmod(0o600)
    worker = Worker(numbers, 1, user=65534, group=65534, extra_groups=[])
    try:
        scanned = watching(open_directory, worker)
        scanned.until(lambda: measured(scanned))
        assert scanned.ask("private_total") == {}
        assert defects(scanned) == {"counter_x.db": "Permission denied"}
    finally:
        worker.end()


def entry(sample: str, value: float, **labels: str) -> bytes:
    """A whole file with one number."""
    key = json.dumps([sample.removesuffix("_total"), sample, labels, ""]).encode()
    padded = key + b" " * (8 - (len(key) + 4) % 8)
    content = struct.pack("=i", len(key)) + padded + struct.pack("=dd", value, 0.0)
    return struct.pack("=ii", 8 + len(content), 0) + content


def test_random_bytes_beside_good_numbers(tmp_path: Path, workers: list[Worker]) -> None:
    numbers = tmp_path / "numbers"
    scanned = watching(tmp_path, *workers)
    scanned.until(lambda: measured(scanned))
    rng = random.Random(7)
    bad = numbers / "counter_bad.db"
    before = scanned.ask("sum(requests_total)")
    for _ in range(150):
        content = bytearray(entry("noise_total", 5.0) + rng.randbytes(rng.randrange(200)))
        for _ in range(rng.randrange(4)):
            content[rng.randrange(len(content))] = rng.randrange(256)
        bad.write_bytes(content[: rng.randrange(len(content))] if rng.random() < 0.5 else content)
        scanned.scan()
        assert scanned.ask("sum(requests_total)") == before


def test_ever_new_series_reach_a_quota_and_others_do_not_suffer(tmp_path: Path, workers: list[Worker]) -> None:
    greedy = tmp_path / "greedy"
    greedy.mkdir()
    many = greedy / "counter_x.db"
    entries = b"".join(entry("greedy_total", 1.0, n=str(n))[8:] for n in range(3000))
    many.write_bytes(struct.pack("=ii", 8 + len(entries), 0) + entries)
    other = Worker(greedy, 1)
    try:
        scanned = watching(tmp_path, *workers, other, limits=Limits(per_user=20_000, per_directory=500))
        scanned.until(lambda: scanned.store.table.refused["directory"] > 1000)
        assert len(scanned.ask("greedy_total")) <= 500
        scanned.until(lambda: len(measured(scanned)) >= len(expected(tmp_path / "numbers")))
        assert scanned.ask("count(greedy_total)")[()] <= 500
    finally:
        other.end()


def test_names_and_labels_cannot_be_forged(open_directory: Path) -> None:
    numbers = open_directory / "numbers"
    numbers.mkdir()
    numbers.chmod(0o777)
    for name, content in {
        "counter_a.db": entry("node_load1", 99.0),
        "counter_b.db": entry("honest_total", 1.0, instance="other", sandbox="bank"),
    }.items():
        (numbers / name).write_bytes(content)
        (numbers / name).chmod(0o644)
    worker = Worker(numbers, 1, user=65534, group=65534, extra_groups=[])
    try:
        scanned = watching(open_directory, worker)
        (labels,) = scanned.until(lambda: scanned.ask("honest_total"))
        assert dict(labels).items() >= {"exported_instance": "other", "exported_sandbox": "bank"}.items()
        scanned.until(lambda: scanned.store.table.refused["reserved name"])
        assert 99.0 not in scanned.ask("node_load1").values()
    finally:
        worker.end()


def test_without_writers_a_directory_is_let_go(tmp_path: Path) -> None:
    numbers = tmp_path / "numbers"
    numbers.mkdir()
    worker = Worker(numbers, 1)
    scanned = watching(tmp_path, worker)
    scanned.until(lambda: measured(scanned))
    worker.end()
    scanned.scan()
    assert measured(scanned) == {}
    scanned.until(lambda: not [target for target in open_descriptors().values() if str(numbers) in target])
