"""The process table and the choice of processes that get series."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from manor.cantal.sources.processes import RSS
from manor.cantal.sources.readers import SLOW
from tests.cantal.agent_runner import WITH_CONTAINERS, Agent, running
from tests.cantal.sources.manual_scanner import Scanned

pytestmark = pytest.mark.system


@pytest.fixture
def sleepers(request: pytest.FixtureRequest) -> Iterator[list[int]]:
    """So many sleeping children of one process."""
    code = (
        f"import os, time\nfor _ in range({request.param}):\n pid = os.fork()\n"
        " if not pid: time.sleep(600)\n print(pid, flush=True)\ntime.sleep(600)"
    )
    parent = subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True, start_new_session=True)
    assert parent.stdout is not None
    yield [int(parent.stdout.readline()) for _ in range(request.param)]
    os.killpg(parent.pid, 9)
    parent.wait()
    parent.stdout.close()


@pytest.mark.parametrize("sleepers", [1000], indirect=True)
@pytest.mark.slow
@pytest.mark.soak
def test_nobody_is_ever_missing_while_others_come_and_go(sleepers: list[int]) -> None:
    storm = subprocess.Popen(["sh", "-c", "while :; do /bin/true; sleep 0.004; done"])
    try:
        scanned = Scanned()
        for _ in range(50):
            found = {process.pid for process in scanned.scan().scanner.processes.table.processes}
            assert found >= set(sleepers)
    finally:
        storm.kill()
        storm.wait()


def test_a_name_with_brackets_blanks_and_line_feeds(tmp_path: Path) -> None:
    code = "import ctypes,time;ctypes.CDLL(None).prctl(15,b'a) R (b\\nc');print(1,flush=True);time.sleep(600)"
    with subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        scanned = Scanned().scan()

        def asleep() -> dict[str, object] | None:
            found = scanned.scanner.processes.described(hide_command_lines=False)
            (one,) = [entry for entry in found if entry["pid"] == process.pid]
            return one if one["state"] == "S" else None

        one = scanned.until(asleep)
        assert (one["name"], one["state"], one["ppid"], one["threads"]) == ("a) R (b\nc", "S", os.getpid(), 1)
        assert one["cmdline"] == [sys.executable, "-c", code]
        assert one["uid"] == os.getuid()
        assert abs(one["started"] - time.time() * 1000) < 300_000
        resident = int(Path(f"/proc/{process.pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
        assert one["rss"] == pytest.approx(resident, rel=0.05)
        process.kill()


def write_stat(
    proc: Path, pid: int = 77, name: str = "idler", *, cpu: int = 9, start: int = 100, rss: int = 10
) -> None:
    """A process of a made-up machine; CPU time in kernel ticks, memory in pages."""
    (proc / "stat").write_text("cpu  1 1\ncpu0 1 1\nintr 1\nbtime 1700000000\n")
    (proc / str(pid)).mkdir(exist_ok=True)
    numbers = [1, 1, 1, 0, -1, 0, 0, 0, 0, 0, cpu, 0, 0, 0, 20, 0, 1, 0, start, 1000, rss, *[0] * 28]
    (proc / str(pid) / "stat").write_text(f"{pid} ({name}) S " + " ".join(map(str, numbers)) + "\n")


def test_who_begins_to_work_gets_series(tmp_path: Path) -> None:
    pids = range(10_000_000, 10_001_000)  # higher than any real one, so than this test's
    for pid in pids:
        write_stat(tmp_path, pid, cpu=pid % 1000, rss=pid % 1000)
    scanned = Scanned(tmp_path, tmp_path, processes=20).scan(7)
    assert len(scanned.ask("process_threads")) == 20
    for tick in range(6):  # twelve seconds
        write_stat(tmp_path, pids[0], cpu=200 * (tick + 1), rss=0)
        scanned.scan()
        assert len(scanned.ask("process_threads")) <= 20
    assert scanned.now(f'process_cpu_seconds_total{{pid="{pids[0]}"}}', "command") == {f"pid={pids[0]}": 12.0}


def test_a_pid_that_means_another_process_is_another_one(tmp_path: Path) -> None:
    write_stat(tmp_path, name="old", cpu=500_000)
    scanned = Scanned(tmp_path, tmp_path)
    for tick in range(6):
        write_stat(tmp_path, name="old", cpu=500_000 + tick * 100)
        scanned.scan()
    for tick in range(12):
        write_stat(tmp_path, name="new", start=900, cpu=tick * 20)
        scanned.scan()
        rates = scanned.ask("rate(process_cpu_seconds_total[10s])")
        assert all(0 <= rate <= 1 for rate in rates.values()), rates
    assert {dict(labels)["command"] for labels in scanned.ask("process_threads")} == {"new"}


def test_who_has_not_run_is_looked_at_now_and_then_only(tmp_path: Path) -> None:
    process = tmp_path / "77"
    for place in (process, tmp_path / "1"):
        place.mkdir()
        (place / "schedstat").write_text("500 0 5\n")
    scanned = Scanned(tmp_path, tmp_path, processes=0)

    def pages_after(passes: int, *, written: int) -> int:
        write_stat(tmp_path, rss=written)
        return int(scanned.scan(passes).scanner.processes.table.numbers[0, RSS])

    assert pages_after(SLOW - 77 % SLOW, written=10) == 10  # from here on its turn is SLOW ticks away
    assert pages_after(1, written=20) == 10
    (process / "schedstat").write_text("600 0 6\n")
    assert pages_after(1, written=30) == 30, "it has run"
    assert pages_after(1, written=40) == 30
    assert pages_after(SLOW, written=50) == 50, "others may have changed it"


def test_without_root_foreign_processes_are_listed_all_the_same(open_directory: Path) -> None:
    agent = Agent(open_directory, 1, WITH_CONTAINERS)
    agent._command = ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups", *agent._command]
    with running(agent):
        document = agent.get("/v1/processes")
        (one,) = [process for process in document["processes"] if process["pid"] == os.getpid()]
        assert (one["uid"], one["read_bytes"], one["written_bytes"]) == (0, None, None)
        assert len(agent.get("/v1/status")["missing_permissions"]) == 2
    assert "Traceback" not in agent.log.read_text()
