"""Log rotation loses no line, for writers or for readers that follow."""

from __future__ import annotations

import asyncio
import fcntl
import os
import signal
import subprocess
import threading
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec
import pytest

from manor.host.kernel import cgroups
from manor.host.lithos_files.field_types import InstanceName
from manor.host.lithos_files.output import OutputReader, log_of, output_files, part, times_of
from manor.host.lithos_files.state import Record
from manor.lithos.instance.log_rotation import TIMES_BYTES_MAX, is_large, note_time, open_log, rotate_open, write_line
from manor.lithos.master.file_watcher import LIFE_EVERY_S, FileWatcher
from manor.lithos.process_config import Line
from manor.model.output_page import OutputQuery
from manor.verwalter.api.log_search import LogSearch
from tests.lithos.desired_state import limits
from tests.lithos.machine import BIN, PATIENCE_S, Machine, shell
from tests.waiting import wait_until

pytestmark = pytest.mark.system

SMALL = limits(output_size=65_536, output_count=2)


@pytest.fixture
def log(tmp_path: Path) -> Path:
    path = Path(log_of(InstanceName("shop", "web", 0), "files", tmp_path))
    os.close(open_log(str(path), "shop/web.0", SMALL, (1, 1)))
    return path


def write(log: Path, numbers: Iterable[int], at_s: float | None = None) -> None:
    with open(log, "a") as file:
        file.writelines(f"{number}\n" for number in numbers)
    if at_s is not None:
        with open(times_of(log), "a") as times:
            times.write(f"{log.stat().st_size} {int(at_s * 1000)}\n")


def rotate(log: Path) -> None:
    assert rotate_open(log, SMALL, lambda: True, lambda: None)


def numbers(lines: Iterable[Line]) -> list[int]:
    return [int(line.text) for line in lines]


def all_of(reader: OutputReader) -> list[Line]:
    return [line for lines in iter(reader.read, []) for line in lines]


def test_the_files_of_a_sandbox_and_of_a_process(tmp_path: Path) -> None:
    for name in (InstanceName("shop", "web", 0), InstanceName("shop", "web", 10), InstanceName("shop", "cmd.job", 77)):
        os.close(open_log(log_of(name, "files", tmp_path), str(name), SMALL, (1, 1)))
    (tmp_path / "shop/.tmp.web.0.log").touch()  # the copy of one that is being rotated
    assert [one.name for one in output_files(tmp_path, "shop")] == ["shop/cmd.job", "shop/web.0", "shop/web.10"]
    assert [one.name for one in output_files(tmp_path, "shop", "web")] == ["shop/web.0", "shop/web.10"]
    assert [one.name for one in output_files(tmp_path, "shop", "cmd.job")] == ["shop/cmd.job"]
    assert output_files(tmp_path, "nobody") == []


def test_the_first_logs_of_a_sandbox_may_be_opened_at_the_same_moment(tmp_path: Path) -> None:
    barrier = threading.Barrier(8, timeout=PATIENCE_S)

    def first(number: int) -> None:
        for turn in range(50):
            path = log_of(InstanceName(f"shop{turn}", "web", number), "files", tmp_path)
            barrier.wait()
            os.close(open_log(path, "shop/web.0", SMALL, (1, 1)))

    with ThreadPoolExecutor(8) as threads:
        assert list(threads.map(first, range(8))) == [None] * 8


def test_a_line_has_the_time_when_it_was_first_seen(log: Path) -> None:
    write(log, range(3), at_s=100.0)
    write(log, range(3, 5), at_s=102.0)
    write(log, [5])
    before = time.time() * 1000 - 1
    lines = OutputReader(log).read()
    assert [line.at for line in lines[:5]] == [100_000] * 3 + [102_000] * 2
    assert lines[5].at >= before
    assert numbers(OutputReader(log, since=101_000).read()) == [3, 4, 5]
    assert numbers(OutputReader(log, last=2).read()) == [4, 5]
    assert numbers(OutputReader(log, last=0).read()) == []


def test_a_reader_follows_over_rotations_of_both_kinds(log: Path) -> None:
    reader = OutputReader(log)
    write(log, range(10))
    seen = numbers(all_of(reader))
    write(log, range(10, 20))
    rotate(log)  # with lines that were not read yet
    write(log, range(20, 20_000))
    os.close(open_log(str(log), "shop/web.0", SMALL, (1, 1)))  # a start, which renames it
    write(log, range(20_000, 20_010))
    seen += numbers(all_of(reader))
    assert seen == list(range(20_010))
    assert numbers(OutputReader(log, last=15).read()) == list(range(19_995, 20_000))
    assert sorted(path.name for path in log.parent.glob("*.log*")) == ["web.0.log", "web.0.log.1", "web.0.log.2"]
    rotate(log)
    rotate(log)
    write(log, [1])
    assert numbers(all_of(reader))[-1] == 1, "what was removed meanwhile is lost, what comes is not"


def test_lines_without_an_end_come_when_they_are_whole(log: Path) -> None:
    reader = OutputReader(log)
    with open(log, "a") as file:
        for text, expected in (("ab", []), ("c\nd", ["abc"]), ("\n", ["d"]), ("x" * 70_000, ["x" * 65_536])):
            file.write(text)
            file.flush()
            assert [line.text for line in reader.read()] == expected


def test_the_last_lines_of_a_log_that_is_a_hole_are_had_at_once(log: Path) -> None:
    write(log, [1, 2, 3])
    os.truncate(log, 2**40)
    write(log, [4])
    began = time.process_time()
    first, *_ = OutputReader(log, last=3).read()
    assert first.text.strip("\0") == "4" and time.process_time() - began < 1


def test_of_a_log_that_is_far_too_large_the_end_is_kept(log: Path) -> None:
    write(log, range(100_000))
    length = log.stat().st_size
    note_time(log)
    rotate(log)
    kept = part(log, 1).read_text().splitlines()
    assert kept[0] == f"----- {length - 65_536} bytes of output are missing here -----"
    assert kept[-1] == "99999" and log.stat().st_size == 0


def test_a_log_that_grows_without_bound_while_it_is_copied_does_not_fill_the_disk(log: Path) -> None:
    write(log, range(20_000))

    def stop() -> bool:
        os.truncate(log, 2**30)
        write(log, [7])
        return True

    assert rotate_open(log, SMALL, stop, lambda: None)
    copied = part(log, 1)
    assert copied.stat().st_size < 10 * SMALL.output_size
    text = copied.read_text()
    assert "bytes of output are missing here" in text and text.endswith("\x007\n")


def test_a_rotation_that_cannot_stop_the_processes_changes_nothing(log: Path) -> None:
    write(log, range(100))
    assert not rotate_open(log, SMALL, lambda: False, lambda: None)
    assert numbers(OutputReader(log).read()) == list(range(100))
    assert [path.name for path in log.parent.iterdir() if "log" in path.name] == ["web.0.log"]


def test_processes_that_end_without_pause_are_looked_at_now_and_then(tmp_path: Path) -> None:
    life, seen = tmp_path / "life", ["0"]
    life.write_text("0")
    record = Record(name="shop/web.0", owner="master", config="{}", id="x", boot_id="", state="running")
    record = msgspec.structs.replace(record, restart_process_only=True)

    async def story() -> float:
        keeper, began = FileWatcher(cgroups.Layout(()), lambda *_: None), time.monotonic()
        keeper.begin(record, SMALL, life, lambda: seen.append(life.read_text()))
        for number in range(1, 501):
            life.write_text(str(number))
            await asyncio.sleep(0)
        await asyncio.to_thread(wait_until, lambda: seen[-1] == "500")
        keeper.close()
        return time.monotonic() - began

    took_s = asyncio.run(asyncio.wait_for(story(), PATIENCE_S))
    assert len(seen) <= 2 * (took_s / LIFE_EVERY_S + 2)


def watch_logs(directory, names, story):
    """Run `story` with the logs of some containers, while a FileWatcher timestamps them. Return those logs."""
    logs = [Path(log_of(InstanceName("shop", name, 0), "files", directory)) for name in names]

    async def run():
        watcher = FileWatcher(cgroups.Layout(()), lambda *_: None)
        for name, log in zip(names, logs, strict=True):
            os.close(open_log(str(log), name, SMALL, (1, 1)))
            record = Record(
                name=name, owner="master", config="{}", id=name, boot_id="", state="running", output=str(log)
            )
            watcher.begin(record, limits(), directory / "life", lambda: None)
        await story(*logs)
        watcher.close()

    asyncio.run(asyncio.wait_for(run(), PATIENCE_S))
    return logs


def test_the_lines_of_several_logs_are_in_the_order_of_their_writing(tmp_path: Path) -> None:
    async def converse(answers, questions):
        for number in range(0, 40, 2):
            write(questions, [number])
            write(answers, [number + 1])  # before the watcher has seen the question
            await asyncio.sleep(0.01)
            await asyncio.sleep(0.01)  # it may have been late

    watch_logs(tmp_path, ("a", "b"), converse)
    page = LogSearch(tmp_path, "shop", OutputQuery(last=None), rotations_kept=None).page()
    assert [int(line.text) for line in page.lines] == list(range(40))


def test_a_busy_log_gets_a_limited_number_of_timestamps(tmp_path: Path) -> None:
    async def flood(log):
        for number in range(3000):
            write(log, [number])
            await asyncio.sleep(0)

    began = time.monotonic()
    (log,) = watch_logs(tmp_path, ("web",), flood)
    assert 200 <= len(times_of(log).read_text().splitlines()) <= 205 + 20 * (time.monotonic() - began)


def test_a_timestamp_for_each_line_is_found_and_causes_no_early_rotation(log: Path) -> None:
    count = 60_000
    log.write_text("".join(f"{number:05}\n" for number in range(count)))
    entries = [f"{6 * (number + 1)} {10**12 + number}\n" for number in range(count)]
    entries[count // 2 - 1] += "\0" * 9000 + "\n"  # as after a power loss
    times_of(log).write_text("".join(entries))
    assert [line.at - 10**12 for line in all_of(OutputReader(log))] == list(range(count))
    assert numbers(all_of(OutputReader(log, since=10**12 + count - 2))) == [count - 2, count - 1]
    assert times_of(log).stat().st_size > TIMES_BYTES_MAX
    assert not is_large(log, limits().output_size)


def test_nobody_waits_for_a_process_that_keeps_a_lease_of_its_log(log: Path) -> None:
    """The kernel lets whoever opens the file wait for 45 s. A process has its log as stdout, and owns it."""
    write(log, [1])
    os.chown(log, 0, 0)
    with open(log, "a") as stdout:
        fcntl.fcntl(stdout, fcntl.F_SETLEASE, fcntl.F_WRLCK)
        before = signal.signal(signal.SIGIO, signal.SIG_IGN)
        began = time.monotonic()
        with pytest.raises(BlockingIOError):
            write_line(str(log), "shop/web.0", "text")
        assert OutputReader(log, last=5).read() == []
        assert time.monotonic() - began < 20
    signal.signal(signal.SIGIO, before)
    assert numbers(OutputReader(log, last=5).read()) == [1]


def test_our_own_lines_have_the_time_and_are_one(log: Path) -> None:
    write_line(str(log), "shop/web.0", "Cannot start:\nno image")
    assert log.read_text()[20:] == ": ----- Cannot start: | no image -----\n"


def test_no_line_is_lost_when_the_log_of_a_busy_process_is_rotated(machine: Machine) -> None:
    machine.sandbox("shop", **{"output-size": "64Ki", "output-count": 3})
    script = """
    i=0
    while :; do
        n=$((i + 200))
        while [ $i -lt $n ]; do echo $i; i=$((i + 1)); done
        busybox sleep 0.1
    done
    """
    machine.image("first", {"web": shell(script, environ={"PATH": "/bin"})})
    machine.processes({"web": {"image": "first", "config": "/config/web.yaml"}})
    began = time.time() * 1000
    machine.start()
    machine.wait_states(web_0="ready")
    log = Path(machine.instances()["shop/web.0"].output or "")
    follower, followed = OutputReader(log), []

    def all_parts() -> bool:
        followed.extend(all_of(follower))
        return part(log, 3).exists()

    wait_until(all_parts, machine.describe)
    assert machine.stop() == 0
    all_parts()
    assert len(list(log.parent.glob("web.0.log*"))) == 4
    kept = [line for line in all_of(OutputReader(log)) if "-----" not in line.text]
    own = [int(line.text) for line in kept]
    assert own == list(range(own[0], own[-1] + 1)) and len(own) > 10_000
    seen = [int(line.text) for line in followed if "-----" not in line.text]
    assert seen == list(range(own[-1] + 1))
    times = [line.at for line in kept]
    assert times == sorted(times) and began <= times[0] and times[-1] <= time.time() * 1000


JOURNALD = """
mount -t tmpfs none /run
mkdir -p /run/systemd/journal /run/systemd/journald.conf.d /run/log/journal
printf '[Journal]\\nStorage=volatile\\nReadKMsg=no\\nAudit=no\\n' > /run/systemd/journald.conf.d/test.conf
exec /lib/systemd/systemd-journald
"""


def test_output_can_go_to_the_journal(machine: Machine) -> None:
    machine.sandbox("shop", **{"output-to": "journal"})
    machine.image("first", {"web": shell("echo to the journal; exit 5", **{"restart-timeout": 60})})
    machine.processes({"web": {"image": "first", "config": "/config/web.yaml"}})
    with subprocess.Popen(["unshare", "--mount", "sh", "-c", JOURNALD]) as journald:
        there = ["nsenter", "-t", str(journald.pid), "-m"]
        try:
            socket = "/run/systemd/journal/stdout"
            wait_until(lambda: subprocess.run([*there, "test", "-S", socket]).returncode == 0, "journald")
            machine.start(program=[*there, BIN / "lithos_tree"])

            def journal() -> list[str]:
                read = [*there, "journalctl", "-t", "shop/web.0", "-o", "cat", "--no-pager"]
                return subprocess.run(read, capture_output=True, text=True, check=False).stdout.splitlines()

            wait_until(lambda: len(journal()) == 3, machine.describe)
            ended, starting, said = sorted(journal())  # the end has a stream of its own, which may be read first
            assert starting.startswith('----- Starting "shop/web.0": ') and said == "to the journal"
            assert ended.startswith('----- Process "shop/web.0" exited with code 5, uptime ')
            assert machine.instances()["shop/web.0"].output is None
            assert machine.stop() == 0
        finally:
            journald.terminate()


def test_old_lines_without_a_recorded_time_do_not_appear_as_new(tmp_path: Path) -> None:
    log = tmp_path / "web.0.log"
    log.write_text("recorded\nmissed\n")
    times_of(log).write_text("9 5000\n")
    os.utime(log, (60, 60))
    assert OutputReader(log).read() == [(5000, "recorded"), (61_000, "missed")]


@pytest.mark.parametrize("renames", range(1, 9))
@pytest.mark.parametrize("opened_before", [True, False])
def test_reading_in_the_middle_of_a_rotation_skips_nothing(log, monkeypatch, renames, opened_before):
    kept = limits(output_count=5)
    for number in range(3):
        write(log, [number])
        rotate_open(log, kept, lambda: True, lambda: None)
    write(log, [3])
    reader, rename, done, lines = OutputReader(log), Path.rename, [], []

    def rename_and_read(path, target):
        nonlocal reader
        done.append(rename(path, target))
        if len(done) == renames:
            reader = reader if opened_before else OutputReader(log)
            lines.extend(all_of(reader))

    monkeypatch.setattr(Path, "rename", rename_and_read)
    rotate_open(log, kept, lambda: True, lambda: None)
    write(log, [4])
    assert len(done) == 8 and numbers(lines + all_of(reader)) == [0, 1, 2, 3, 4]


def test_a_search_decodes_only_the_lines_around_a_match(log):
    for number in range(1000):
        write(log, [number], at_s=number + 1)
    pieces = OutputReader(log).read_pieces(lambda text: "512" in text, margin=3)
    assert {0, *range(509, 516), 999} <= set(numbers(pieces)) and len(pieces) < 100
    assert all(piece.at == (int(piece.text) + 1) * 1000 for piece in pieces)
