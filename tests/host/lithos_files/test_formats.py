"""Config formats, records, status.json, the master's log and its lock."""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import os
import re
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

import msgspec
import pytest

from manor.config.dialect import LITHOS
from manor.config.loader import ConfigError, load
from manor.host.kernel import sd_notify
from manor.host.lithos_files.field_types import InstanceName
from manor.host.lithos_files.master_config import MasterConfig
from manor.host.lithos_files.processes import VARIABLES_MAX
from manor.host.lithos_files.sandbox import SandboxConfig
from manor.host.lithos_files.state import Record, RecordError, RecordStore, decode_record, encode_record, read_status
from manor.lithos import log as own_log_module
from manor.lithos import process_config
from manor.lithos.commands.ps import Paint, size, table, tree_lines, uptime
from manor.lithos.commands.scan import RunningInstance, Tree, Usage
from manor.lithos.errors import Fatal
from manor.lithos.instance import log_rotation
from manor.lithos.instance.health_checks import is_in_accept_queue
from manor.lithos.instance.http_check import parse_status_line
from manor.lithos.log import log, open_log
from manor.lithos.master import publish
from manor.lithos.master.lock import MasterLock, running_master
from tests.lithos.desired_state import entry
from tests.waiting import wait_until

RECORD = Record(
    name="shop/web.0",
    owner="master",
    config=entry().instance_config,
    id="shop+web.0+1",
    state="running",
    boot_id="b",
)


# --- configs ----------------------------------------------------------------------------------------------------------


def test_an_empty_master_config_means_all_defaults(tmp_path: Path) -> None:
    file = tmp_path / "master.yaml"
    file.write_text("")
    config = process_config.read_master(file).value
    places = process_config.Places.of(config, file)
    assert places.sandboxes == tmp_path / "sandboxes"
    assert places.state == Path("/run/lithos/state")
    assert config.cgroup_name == "lithos.slice"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("runtime-dir: run", 'the path "run" is relative'),
        ("log-level: loud", "write error, warn, info, debug or trace"),
        ("cgroup-name: /x", "is not a cgroup path"),
        ("cgroup-name: a/../b", "is not a cgroup path"),
        ("syslog-facility: loudly", 'unknown value "loudly"'),
        ("bridge: a/b", "write a letter"),
        ("bridge-addresses: 10.0.0.0/30", "the prefix is /30; write one from /8 to /28"),
        ("a: 1\nb: 2", "unknown keys: a, b"),
    ],
)
def test_wrong_master_configs(tmp_path: Path, text: str, expected: str) -> None:
    file = tmp_path / "master.yaml"
    file.write_text(text)
    with pytest.raises(ConfigError) as refused:
        process_config.read_master(file)
    assert expected in str(refused.value) and str(refused.value).startswith(f"{file}:")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("volumes: {/x: !Disk {}}", "known: `!ImagePath`, `!Persistent`, `!Readonly`, "),
        ("volumes: {x: !Tmpfs {}}", "mount point `x` is relative"),
        ("volumes: {/a/../b: !Tmpfs {}}", "has `..`"),
        ('volumes: {"/a\\0--bind\\0/\\0/a/host": !Tmpfs {}}', "a NUL byte"),
        ('volumes: {/x: !Statedir {path: "/a\\0b"}}', "write an absolute path"),
        ("volumes: {/proc/: !Tmpfs {}}", "is reserved"),
        ("volumes: {/dev/mqueue: !Tmpfs {}}", "is reserved"),
        ("volumes: {/x: !Tmpfs {}, /x/: !Tmpfs {}}", "is given twice"),
        ("volumes: {/x: !Readonly /a/../b}", "without `..`"),
        ("volumes: {/x: !Secrets {a/b: text}}", "write a file name without `/`"),
        ("fileno-limit: lots", 'not a number: "lots"'),
        ("kill-timeout: 100000", "100000 is above the maximum 86400"),
        ("environ: {'A=B': x}", "cannot name an environment variable"),
        ("secret-environ: {A: x}\nsecret-environ-file: x.yaml", "`secret-environ` is given too"),
        ("stop-signal: STOP", 'unknown value "STOP"'),
        ("normal-exit-codes: [256]", "256 is above the maximum 255"),
        ("readiness: {}", "a probe has exactly one of"),
        ("readiness: {exec: [true]}", "first item is an absolute path"),
        ("interactive: yes", "write `true` or `false`"),
    ],
)
def test_wrong_container_configs(text: str, expected: str) -> None:
    with pytest.raises(ConfigError) as refused:
        load(f"executable: /bin/x\n{text}\n".encode(), "/config/web.yaml", process_config.ContainerConfig, LITHOS)
    assert expected in str(refused.value)
    assert re.match(r"/config/web\.yaml:[123]:\d+: Validation Error: ", str(refused.value))


def test_times_have_units_or_are_seconds() -> None:
    text = b"executable: /bin/x\nkill-timeout: 2m\nrestart-timeout: 0.5\nvolumes: {/dev/shm: !Tmpfs }\n"
    config = load(text, "c", process_config.ContainerConfig, LITHOS).value
    assert (config.kill_timeout, config.restart_timeout) == (120.0, 0.5)


def test_names_of_processes_and_instances() -> None:
    with pytest.raises(ConfigError, match="which is reserved for commands"):
        process_config.parse_processes(b"cmd.x: {image: a, config: /c}", "p")
    for bad in ("a/b", "x" * 65):
        with pytest.raises(ConfigError, match="must be at most 64 characters"):
            process_config.parse_processes(f"{bad}: {{image: a, config: /c}}".encode(), "p")
    name = InstanceName.parse("shop/web.v2.10")
    assert (name.sandbox, name.process, name.index) == ("shop", "web.v2", 10)
    assert (name.container_id(1.5), name.cgroup) == ("shop+web.v2.10+1500", "shop:web.v2.10.scope")
    assert InstanceName.parse(f"shop/cmd.{'x' * 64}.5").is_command
    with pytest.raises(ValueError, match="is not an instance name"):
        InstanceName.parse("shop")


# --- records and status -----------------------------------------------------------------------------------------------


def test_a_record_survives_and_keeps_what_it_does_not_know(tmp_path: Path) -> None:
    store = RecordStore(tmp_path)
    store.write(RECORD)
    assert store.read_all() == ([RECORD], [])
    newer = json.loads(encode_record(RECORD)) | {"version": 2, "colour": "blue"}
    read = decode_record(json.dumps(newer).encode(), tmp_path)
    assert read.unknown == {"colour": "blue"}
    assert json.loads(encode_record(read))["colour"] == "blue"
    changed = json.dumps(newer | {"ends": {"all": 1}, "init_pid": 7}).encode()
    assert (decode_record(changed, tmp_path).ends, decode_record(changed, tmp_path).init_pid) == (0, 7)
    with pytest.raises(RecordError):
        decode_record(json.dumps(newer | {"name": 5}).encode(), tmp_path)


def test_whatever_a_processes_file_may_say_fits_into_a_record(tmp_path: Path) -> None:
    """Who has none that can be read is ended by the next master."""

    def processes(length: int) -> bytes:
        return b'web: {image: i, config: /c, variables: {x: "' + b"\\x01" * (length - 1) + b'"}}'

    with pytest.raises(ConfigError, match="write at most 65536"):
        process_config.parse_processes(processes(VARIABLES_MAX + 1), "f")
    largest = process_config.parse_processes(processes(VARIABLES_MAX), "f").value["web"]
    store = RecordStore(tmp_path)
    store.write(msgspec.structs.replace(RECORD, config=largest.instance_config))
    assert len(store.read_all()[0]) == 1


def test_what_is_no_record_is_named_and_hides_no_other(tmp_path: Path) -> None:
    store = RecordStore(tmp_path)
    store.write(RECORD)
    (tmp_path / "broken.json").write_text('{"name": 5}')
    records, errors = store.read_all()
    assert records == [RECORD]
    assert [str(error).startswith(f"{tmp_path}/broken.json:1:1: ") for error in errors] == [True]


def test_a_status_of_another_version_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "status.json"
    assert read_status(path) is None
    path.write_text('{"version": 2, "written": 1, "boot_id": "b", "master": 5, "instances": []}')
    with pytest.raises(ValueError, match="version 2"):
        read_status(path)


# --- logs -------------------------------------------------------------------------------------------------------------


@pytest.fixture
def own_log() -> Any:
    yield log
    for handler in log.handlers:
        handler.close()
    log.handlers = []


def test_a_log_line_is_one_line_and_levels_are_kept(tmp_path: Path, own_log: logging.Logger) -> None:
    open_log(MasterConfig(), tmp_path, level=None, to_stderr=False, is_master=True)
    own_log.info("quiet")
    own_log.error("two\nlines")
    line = (tmp_path / "master.log").read_text()
    assert re.fullmatch(r"\[\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ\]\[ERROR\] two \| lines\n", line)
    assert (tmp_path / "master.log").stat().st_mode & 0o777 == 0o640
    open_log(MasterConfig(), tmp_path, level="Debug", to_stderr=False, is_master=True)
    own_log.warning("where")
    assert re.search(r"\[WARN\]\[test_formats\.py:\d+\] where\n", (tmp_path / "master.log").read_text())


def test_a_log_rotates_and_a_command_beside_the_master_follows(tmp_path: Path, own_log: logging.Logger) -> None:
    (tmp_path / "master.log").write_bytes(b"x" * 10 * 2**20)
    open_log(MasterConfig(), tmp_path, level=None, to_stderr=False, is_master=False)
    beside = own_log.handlers
    open_log(MasterConfig(), tmp_path, level=None, to_stderr=False, is_master=True)
    own_log.error("one")
    assert (tmp_path / "master.log.1").stat().st_size == 10 * 2**20
    own_log.handlers = [*own_log.handlers, *beside]
    own_log.error("two")
    assert [line[-3:] for line in (tmp_path / "master.log").read_text().splitlines()] == ["one", "two", "two"]


def test_nobody_hangs_with_those_whom_he_tells(
    tmp_path: Path, own_log: logging.Logger, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A syslog daemon, a journald and a service manager that do not read."""
    places = {name: str(tmp_path / name) for name in ("log", "journal", "notify")}
    monkeypatch.setattr(own_log_module, "SYSLOG_SOCKET", places["log"])
    monkeypatch.setattr(log_rotation, "JOURNAL_SOCKET", places["journal"])
    monkeypatch.setenv("NOTIFY_SOCKET", places["notify"])
    kinds = {"log": socket.SOCK_DGRAM, "journal": socket.SOCK_STREAM, "notify": socket.SOCK_DGRAM}
    with contextlib.ExitStack() as opened:
        for name, kind in kinds.items():
            deaf = opened.enter_context(socket.socket(socket.AF_UNIX, kind))
            deaf.bind(places[name])
            if name == "journal":
                deaf.listen(1)
        open_log(MasterConfig(syslog_facility="daemon"), tmp_path, level=None, to_stderr=False, is_master=True)
        for _ in range(2000):
            own_log.error("a line")
        with pytest.raises(BlockingIOError):
            for _ in range(100):
                opened.callback(os.close, log_rotation.open_log("journal", "shop/web.0", SandboxConfig(), (1, 1)))
        with monkeypatch.context() as patched:
            patched.setattr(sd_notify, "NOTIFY_WITHIN_S", 0.001)
            for _ in range(2000):
                sd_notify.notify("WATCHDOG=1")
    assert (tmp_path / "master.log").read_text().count("a line") == 2000


def test_the_config_log_has_a_line_for_each_change_and_keeps_its_newer_half(tmp_path: Path) -> None:
    path = tmp_path / "shop.log"
    for instances in (1, 1, 2):
        publish.append_config(path, {"web": entry(instances=instances)})
    lines = path.read_text().splitlines()
    assert [json.loads(line.partition(" ")[2])["web"]["instances"] for line in lines] == [1, 2]
    path.write_text("".join(f"2026-01-01T00:00:00Z {number:01000}\n" for number in range(12_000)))
    publish.append_config(path, {"web": entry()})
    kept = path.read_text().splitlines()
    assert len(path.read_bytes()) < publish.CONFIG_LOG_BYTES_MAX
    assert int(kept[0].split()[1]) > 5000 and '"web"' in kept[-1]


def test_a_status_that_cannot_be_written_is_written_when_it_can(tmp_path: Path) -> None:
    path = tmp_path / "missing/status.json"

    async def story() -> None:
        publish.StatusPublisher(path, "boot", lambda: ()).write()
        path.parent.mkdir()
        await asyncio.to_thread(wait_until, path.exists)

    asyncio.run(story())


def test_only_one_master_holds_the_lock(tmp_path: Path) -> None:
    path = tmp_path / "master.pid"
    lock = MasterLock.take(path)
    begin = f"from pathlib import Path; from manor.lithos.master.lock import *; path = Path({str(path)!r}); "
    refused = subprocess.run([sys.executable, "-c", f"{begin}MasterLock.take(path)"], capture_output=True, text=True)
    assert f"another lithos_tree (pid {os.getpid()}) is running" in refused.stderr and Fatal.__name__ in refused.stderr
    asked = subprocess.run(
        [sys.executable, "-c", f"{begin}print(running_master(path))"], capture_output=True, text=True
    )
    assert asked.stdout == f"{os.getpid()}\n"
    lock.release()
    assert running_master(path) is None


def test_who_asks_for_a_master_does_not_keep_one_from_beginning(tmp_path: Path) -> None:
    path = tmp_path / "master.pid"
    asks = "import fcntl, sys, time; f = open(sys.argv[1], 'w'); fcntl.flock(f, fcntl.LOCK_SH); print(1, flush=True)"
    asker = subprocess.Popen([sys.executable, "-c", f"{asks}; time.sleep(0.5)", path], stdout=subprocess.PIPE)
    assert asker.stdout is not None and asker.stdout.readline()
    MasterLock.take(path).release()
    asker.communicate()


def test_who_waits_for_the_file_of_a_master_that_ends_does_not_lock_a_ghost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The name is taken away between the opening and the lock: the lock then guards nothing."""
    import fcntl

    path, real = tmp_path / "master.pid", fcntl.flock

    def flock(fd: int, how: int) -> None:
        monkeypatch.setattr(fcntl, "flock", real)
        path.unlink()
        real(fd, how)

    monkeypatch.setattr(fcntl, "flock", flock)
    MasterLock.take(path)
    assert path.read_text() == f"{os.getpid()}\n"


# --- small readers ----------------------------------------------------------------------------------------------------


def test_answers_of_probed_ports() -> None:
    assert parse_status_line(b"HTTP/1.1 204 No Content\r\n") == 204
    for bad in (b"", b"SSH-2.0\r\n", b"HTTP/1.1 abc\r\n"):
        with pytest.raises(ValueError, match="not HTTP"):
            parse_status_line(bad)
    header = "  sl  local_address rem_address   st tx_queue:rx_queue tr:tm->when retrnsmt   uid  timeout inode\n"
    row = "   1: 0100007F:1F40 0100007F:C350 01 00000000:00000000 00:00000000 00000000     0        0 {} 1\n"
    assert is_in_accept_queue(header + row.format(0), 8000, 50000)
    assert not is_in_accept_queue(header + row.format(77), 8000, 50000)
    assert not is_in_accept_queue(header + row.format(0), 8000, 50001)
    listener = "   0: 00000000:1F40 00000000:0000 0A 00000000:{:08X} 00:00000000 00000000     0        0 76 1\n"
    assert is_in_accept_queue(header + listener.format(1) + row.format(0), 8000, 50001), "its port was translated"
    assert not is_in_accept_queue(header + listener.format(0) + row.format(77), 8000, 50001)
    assert not is_in_accept_queue(header + listener.format(1) + row.format(77), 8000, 50000)
    assert not is_in_accept_queue(header + listener.format(1), 8001, 50000)


def test_ps_draws_a_tree() -> None:
    def usage(pid: int, processes: int, threads: int, megabytes: float, started: int) -> Usage:
        return Usage(
            pid=pid,
            processes=processes,
            threads=threads,
            mem_rss=int(megabytes * 2**20),
            mem_swap=0,
            start_time=started,
            user_time=10,
            system_time=0,
        )

    def shown(name: str, init: int, *heads: Usage) -> RunningInstance:
        return RunningInstance(name=InstanceName.parse(name), init_pid=init, main_pid=None, state="ready", heads=heads)

    instances = (
        shown("search/index.0", 4200),
        shown("shop/mail.0", 4139, usage(4140, 1, 1, 8.1, 0)),
        shown("shop/web.0", 4119, usage(4120, 2, 6, 55.2, 1_036_800 - 7381)),
        shown("shop/web.1", 4130, usage(4131, 2, 6, 54.8, 1_036_800 - 25)),
    )
    tree = Tree(pid=4012, config="/etc/lithos/master.yaml", instances=instances)
    assert "\n".join(tree_lines(tree, Paint(on=False), 1_036_800)) == (
        "4012 tree /etc/lithos/master.yaml [5/13] 118.1MiB\n"
        "  ├─search [0/0] 0B\n"
        "  │   └─(4200) search/index.0 <failing>\n"
        "  └─shop [5/13] 118.1MiB\n"
        "      ├─4140 shop/mail.0 12days [1/1] 8.1MiB\n"
        "      └─web [4/12] 110.0MiB\n"
        "          ├─4120 shop/web.0 2h3m1s [2/6] 55.2MiB\n"
        "          └─4131 shop/web.1 25s [2/6] 54.8MiB"
    )
    lines, ticks = table([tree], {4119: 5}, 1.0)
    assert lines[0].split() == ["PID", "NAME", "CPU", "THR", "PRC", "MEM(MiB)"]
    assert lines[3].split() == ["4120", "shop/web.0", "5.0", "6", "2", "55.2"]
    assert ticks[4200] == 0


def test_sizes_and_uptimes() -> None:
    assert [size(n) for n in (0, 1023, 1024, 2**20, 3 * 2**30)] == ["0B", "1023B", "1.0kiB", "1.0MiB", "3.0GiB"]
    assert [uptime(s) for s in (59, 60, 3600, 90061, 3 * 86400)] == ["59s", "1m0s", "1h0m0s", "1d1h1m", "3days"]


@pytest.mark.parametrize(
    ("text", "problem"),
    [("775 33:33", None), ("2775 33:33", "set-id or sticky"), ("775 65536:0", "ids up to 65535"), ("775", "UID:GID")],
)
def test_a_volume_takes_a_plain_mode_and_ids_of_the_sandbox(text, problem):
    file = f"executable: /app\nvolumes: {{/data: !Volume {{attributes: '{text}'}}}}".encode()
    with pytest.raises(ConfigError, match=problem) if problem else contextlib.nullcontext():
        assert load(file, "c", process_config.ContainerConfig, LITHOS).value.volumes["/data"].attributes == text
