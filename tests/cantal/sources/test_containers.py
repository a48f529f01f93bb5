"""Container discovery and metrics on cgroup v1, v2 and hybrid fixtures."""

from __future__ import annotations

import os
import select
import shutil
from pathlib import Path
from unittest.mock import Mock

import pytest

from manor.cantal.sources.containers import container_at, named_by
from manor.cantal.store.directory import StorageDirectory
from tests.cantal.sources.manual_scanner import Scanned

V1_MOUNTS = "".join(
    f"{30 + i} 20 0:{26 + i} / /sys/fs/cgroup/{name} rw - cgroup cgroup rw,{options}\n"
    for i, (name, options) in enumerate(
        {
            "systemd": "name=systemd",
            "cpu,cpuacct": "cpu,cpuacct",
            "memory": "memory",
            "pids": "pids",
            "blkio": "blkio",
        }.items()
    )
)
V2_MOUNT = "40 20 0:40 / /sys/fs/cgroup{} rw - cgroup2 cgroup2 rw\n"
MOUNTS = {"v1": V1_MOUNTS, "hybrid": V1_MOUNTS + V2_MOUNT.format("/unified"), "v2": V2_MOUNT.format("")}
GROUPS = {  # with the processes directly in them
    "/init.scope": [1],
    "/system.slice/nginx.service": [10],
    "/system.slice/nginx.service/worker": [11],
    "/docker/abc123": [20],
    "/lithos.slice/lithos_tree.scope": [30],
    "/lithos.slice/site:web.0.scope": [31, 32],
    "/lithos.slice/site:cmd.manage.77.scope": [33],
    "/empty": [],
}
V2_FILES = {
    "cpu.stat": "usage_usec 3000000\nuser_usec 2000000\nsystem_usec 1000000\n"
    "nr_periods 5\nnr_throttled 4\nthrottled_usec 500000\n",
    "memory.current": "1000\n",
    "memory.stat": "anon 300\nfile 600\ninactive_file 400\npgfault 7\npgmajfault 2\n",
    "memory.swap.current": "50\n",
    "memory.peak": "2000\n",
    "memory.events": "low 0\noom 1\noom_kill 1\n",
    "memory.max": "4096\n",
    "cpu.max": "50000 100000\n",
    "cpu.weight": "100\n",
    "io.stat": "8:0 rbytes=10 wbytes=20 rios=1 wios=2 dbytes=0 dios=0\n",
    "pids.current": "9\n",
    "pids.max": "max\n",
    "memory.pressure": "some avg10=0.00 total=2000000\nfull avg10=0.00 total=1000000\n",
}
V1_FILES = {
    "cpu,cpuacct": {
        "cpuacct.usage": "3000000000\n",
        "cpuacct.stat": "user 200\nsystem 100\n",
        "cpu.stat": "nr_periods 5\nnr_throttled 4\nthrottled_time 500000000\n",
        "cpu.cfs_quota_us": "50000\n",
        "cpu.cfs_period_us": "100000\n",
        "cpu.shares": "2597\n",
    },
    "memory": {
        "memory.usage_in_bytes": "1000\n",
        "memory.max_usage_in_bytes": "2000\n",
        "memory.limit_in_bytes": "4096\n",
        "memory.oom_control": "oom_kill_disable 0\nunder_oom 0\noom_kill 1\n",
        "memory.stat": "total_rss 300\ntotal_cache 600\ntotal_swap 50\ntotal_inactive_file 400\ntotal_pgfault 7\n"
        "total_pgmajfault 2\n",
    },
    "pids": {"pids.current": "9\n", "pids.max": "max\n"},
    "blkio": {
        "blkio.throttle.io_service_bytes_recursive": "8:0 Read 10\n8:0 Write 20\nTotal 30\n",
        "blkio.throttle.io_serviced_recursive": "8:0 Read 1\n8:0 Write 2\nTotal 3\n",
    },
}
EXPECTED = {
    "cpu_usage_seconds_total": {"cpu=total": 3.0},
    "cpu_user_seconds_total": {"": 2.0},
    "cpu_system_seconds_total": {"": 1.0},
    "cpu_cfs_periods_total": {"": 5.0},
    "cpu_cfs_throttled_periods_total": {"": 4.0},
    "cpu_cfs_throttled_seconds_total": {"": 0.5},
    "memory_usage_bytes": {"": 1000.0},
    "memory_working_set_bytes": {"": 600.0},
    "memory_rss": {"": 300.0},
    "memory_cache": {"": 600.0},
    "memory_swap": {"": 50.0},
    "memory_max_usage_bytes": {"": 2000.0},
    "memory_failures_total": {
        "failure_type=pgfault,scope=hierarchy": 7.0,
        "failure_type=pgmajfault,scope=hierarchy": 2.0,
    },
    "oom_events_total": {"": 1.0},
    "spec_memory_limit_bytes": {"": 4096.0},
    "spec_cpu_quota": {"": 50000.0},
    "spec_cpu_period": {"": 100000.0},
    "spec_cpu_shares": {"": 2597.0},
    "fs_reads_bytes_total": {"device=/dev/sda": 10.0},
    "fs_writes_total": {"device=/dev/sda": 2.0},
    "threads": {"": 9.0},
    "threads_max": {"": 0.0},
    "processes": {"": 2.0},
}


def put(file: Path, text: str) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)


def made_up(directory: Path, layout: str) -> Scanned:
    proc, sys = directory / "proc", directory / "sys"
    put(proc / "stat", "cpu  1 1\ncpu0 1 1\nintr 1\nbtime 1700000000\n")
    put(proc / "self" / "mountinfo", MOUNTS[layout])
    (sys / "dev" / "block").mkdir(parents=True)
    (sys / "dev" / "block" / "8:0").symlink_to("../../devices/pci/sda")
    tops = {"v2": {"": V2_FILES}}.get(layout) or {"systemd": {}, **V1_FILES}
    for top, files in tops.items():
        for group, pids in GROUPS.items():
            root = sys / "fs" / "cgroup" / top / group[1:]
            put(root / "cgroup.procs", "".join(f"{pid}\n" for pid in pids))
            for name, text in files.items():
                put(root / name, text)
    if layout == "hybrid":
        (sys / "fs" / "cgroup" / "unified").mkdir()
    for group, pids in GROUPS.items():
        for pid in pids:
            numbers = [1, 1, 1, 0, -1, 0, 0, 0, 0, 0, 5, 0, 0, 0, 20, 0, 1, 0, pid, 1000, 10, *[0] * 28]
            put(proc / str(pid) / "stat", f"{pid} (p{pid}) S " + " ".join(map(str, numbers)) + "\n")
            lines = [f"0::{group}"] if layout == "v2" else [f"5:memory:{group}", f"4:cpu,cpuacct:{group}", "0::/"]
            put(proc / str(pid) / "cgroup", "\n".join(lines) + "\n")
    return Scanned(proc, sys)


@pytest.mark.parametrize("layout", ["v1", "hybrid", "v2"])
def test_containers_and_their_numbers_are_alike_in_every_layout(tmp_path: Path, layout: str) -> None:
    scanned = made_up(tmp_path, layout).scan(2)
    assert scanned.scanner.containers.layout == layout
    found = {dict(labels)["id"]: dict(labels)["name"] for labels in scanned.ask('container_last_seen{id!="/"}')}
    assert found == {
        "/init.scope": "init",
        "/system.slice/nginx.service": "nginx",
        "/docker/abc123": "abc123",
        "/lithos.slice/lithos_tree.scope": "lithos_tree",
        "/lithos.slice/site:web.0.scope": "site:web.0",
        "/lithos.slice/site:cmd.manage.77.scope": "site:cmd.manage.77",
    }
    (labels,) = scanned.ask('container_last_seen{name="site:web.0"}')
    assert dict(labels).items() >= {"sandbox": "site", "process": "web", "instance_name": "site/web.0"}.items()
    hidden = ("id", "name", "sandbox", "process", "instance_name")
    for name, expected in EXPECTED.items():
        assert scanned.now(f'container_{name}{{name="site:web.0"}}', *hidden) == expected, name
    if layout == "v2":
        waiting = scanned.now('container_pressure_memory_waiting_seconds_total{name="nginx"}', *hidden)
        assert waiting == {"": 2.0}
    assert scanned.now('container_processes{name="nginx"}', *hidden) == {"": 2.0}
    (labels,) = scanned.ask('process_threads{pid="11"}')
    assert dict(labels)["container"] == "nginx"
    (labels,) = scanned.ask('process_threads{pid="33"}')
    assert dict(labels).items() >= {"sandbox": "site", "process": "cmd.manage"}.items()


def test_a_container_that_is_gone_has_no_numbers(tmp_path: Path) -> None:
    scanned = made_up(tmp_path, "v2").scan(2)
    group = tmp_path / "sys/fs/cgroup/docker/abc123"
    for file in group.iterdir():
        file.unlink()
    group.rmdir()
    scanned.scan()
    assert scanned.ask('container_memory_usage_bytes{name="abc123"}') == {}
    assert len(scanned.ask("container_memory_usage_bytes")) == 5


def test_containers_keep_their_processes_when_a_file_system_is_mounted(tmp_path, monkeypatch):
    scanned = made_up(tmp_path, "v2").scan(2)
    queries = ("container_processes", "container_memory_usage_bytes")
    before = [scanned.ask(query) for query in queries]
    monkeypatch.setattr(scanned.scanner.containers, "_poll", Mock(poll=lambda _: [(0, select.POLLPRI)]))
    scanned.scan()
    assert [scanned.ask(query) for query in queries] == before


def test_a_file_gives_a_sample_at_each_tick_whether_or_not_it_changes(tmp_path):
    scanned = made_up(tmp_path, "v2").scan(2)
    file = tmp_path / "sys/fs/cgroup/system.slice/nginx.service/pids.current"
    for text in ("7", "7", "garbage", "garbage", "7", "9", "9"):
        file.write_text(text)
        scanned.scan()
        newest = scanned.ask('last_over_time(container_threads{name="nginx"}[1s])')
        assert list(newest.values()) == ([int(text)] if text.isdigit() else [])


@pytest.mark.system
def test_a_users_own_group_is_no_container_of_lithos_whatever_its_name(tmp_path: Path) -> None:
    """Else his numbers would count as those of a site, which is scaled by them."""
    scanned, user = made_up(tmp_path, "v2"), "/user.slice/user@1000.service"
    for group in (user, f"{user}/site:web.7.scope"):
        for name, text in {**V2_FILES, "cgroup.procs": "31\n"}.items():
            put(tmp_path / "sys/fs/cgroup" / group[1:] / name, text)
    os.chown(tmp_path / "sys/fs/cgroup" / f"{user}/site:web.7.scope"[1:], 1000, 1000)
    put(tmp_path / "proc/31/cgroup", f"0::{user}/site:web.7.scope\n")
    scanned.scan(2)
    names = {dict(labels)["name"] for labels in scanned.ask('container_last_seen{sandbox="site"}')}
    assert names == {"site:web.0", "site:cmd.manage.77"}
    assert scanned.now('container_processes{name="user@1000"}', "id", "name") == {"": 1.0}
    (labels,) = scanned.ask('process_threads{pid="31"}')
    assert (dict(labels)["container"], dict(labels).get("sandbox")) == ("user@1000", None)


def test_a_group_may_be_called_any_bytes(tmp_path: Path) -> None:
    """Who may make groups below his own must not end the agent by a name that cannot be stored."""
    scanned = made_up(tmp_path, "v2")
    os.mkdir(os.fsencode(tmp_path / "sys/fs/cgroup/docker") + b"/\xff:web.0.scope")
    scanned.scan(2)
    (labels,) = scanned.ask('container_last_seen{id=~"/docker/.*scope"}')
    assert dict(labels)["name"] == "\ufffd:web.0"
    StorageDirectory(tmp_path / "storage").save(scanned.store)


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("/system.slice/a.service/b.scope", "/system.slice/a.service"),
        ("/user.slice/user-0.slice/session-3.scope", "/user.slice/user-0.slice/session-3.scope"),
        ("/lithos.slice/lithos_tree.service/shop:web.1.scope", "/lithos.slice/lithos_tree.service/shop:web.1.scope"),
        ("/docker/x", None),
        ("/", None),
    ],
)
def test_which_container_a_group_belongs_to(path: str, expected: str | None) -> None:
    assert named_by(path) == expected
    if expected is not None:
        assert "/" not in container_at(expected).name


@pytest.mark.parametrize("layout", ["v1", "hybrid", "v2"])
def test_root_cgroup_task_states_and_disk_space(tmp_path, layout):
    scanned = made_up(tmp_path, layout)
    put(tmp_path / "proc/self/mountinfo", MOUNTS[layout] + f"1 0 8:1 / {tmp_path} rw - ext4 /dev/sda1 rw\n")
    put(tmp_path / "proc/meminfo", "MemTotal: 10 kB\nMemFree: 3 kB\nInactive(file): 2 kB\n")
    put(tmp_path / "proc/32/stat", (tmp_path / "proc/32/stat").read_text().replace(" S ", " D "))
    for name, text in {
        "cpu.stat": "usage_usec 9000000\n",
        "cpu,cpuacct/cpuacct.usage": "9000000000\n",
        "memory/memory.usage_in_bytes": "7168\n",
        "memory/memory.stat": "total_inactive_file 2048\n",
    }.items():
        put(tmp_path / "sys/fs/cgroup" / name, text)
    size = scanned.scan(7).until(lambda: scanned.now("container_fs_limit_bytes"))
    assert size == {"device=/dev/sda1,id=/": shutil.disk_usage(tmp_path).total}
    assert scanned.now('container_cpu_usage_seconds_total{id="/"}') == {"cpu=total,id=/": 9}
    assert scanned.now('container_memory_working_set_bytes{id="/"}') == {"id=/": 5120}
    states = scanned.now('sum by (state) (container_tasks_state{name="site:web.0"} > 0)')
    assert states == {"state=sleeping": 1, "state=uninterruptible": 1}


def test_image_label_of_lithos_and_docker_containers(tmp_path):
    scanned, docker = made_up(tmp_path, "v2"), "ab" * 32
    put(tmp_path / f"sys/fs/cgroup/system.slice/docker-{docker}.scope/memory.current", "1\n")
    put(tmp_path / f"var/lib/docker/containers/{docker}/config.v2.json", '{"Config": {"Image": "redis:7"}}')
    for pid, image in ((31, "site.v1"), (32, "site.v2")):
        put(tmp_path / f"proc/{pid}/mountinfo", f"1 0 8:1 /images/{image} / ro - ext4 /dev/sda1 rw\n")
    query = 'count by (image) (container_memory_usage_bytes{image!=""})'
    assert scanned.scan(2).now(query) == {"image=site.v1": 1, "image=redis:7": 1}
    put(tmp_path / "proc/31/stat", "")
    shutil.rmtree(tmp_path / "proc/31")
    assert scanned.scan(2).now(query) == {"image=site.v2": 1, "image=redis:7": 1}


def test_short_lived_processes_get_a_bounded_number_of_series(tmp_path):
    made_up(tmp_path, "v2")
    scanned, stat = Scanned(tmp_path / "proc", tmp_path / "sys", processes=20), (tmp_path / "proc/1/stat").read_text()
    for first in range(100, 300, 10):
        for pid in range(first, first + 10):
            put(tmp_path / f"proc/{pid}/stat", stat)
        scanned.scan(5)
        for pid in range(first, first + 10):
            put(tmp_path / f"proc/{pid}/stat", "")
            shutil.rmtree(tmp_path / f"proc/{pid}")
    assert len(scanned.store.table.texts("pid")) < 45
    put(tmp_path / "proc/999/stat", stat)
    assert scanned.scan(10).ask('process_threads{pid="999"}')
