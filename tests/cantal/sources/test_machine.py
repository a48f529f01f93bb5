"""Machine metrics, from fixtures and compared with a real node_exporter."""

from __future__ import annotations

import os
import shutil
import subprocess
import threading
import urllib.request
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from manor.cantal.exposition import family_of, metadata_of
from manor.cantal.sources.hardware import FileSystems
from manor.cantal.sources.readers import SLOW
from tests.cantal.sources.manual_scanner import Scanned
from tests.ports import free_port
from tests.waiting import wait_until

pytestmark = pytest.mark.system

Sample = tuple[str, tuple[tuple[str, str], ...]]
Readings = dict[Sample, float]
READINGS_MAX = 30


def read_exporter(port: int) -> tuple[Readings, dict[str, str]]:
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=60) as answer:
        families = list(text_string_to_metric_families(answer.read().decode()))
    values = {
        (sample.name, tuple(sorted((n, t) for n, t in sample.labels.items() if t))): sample.value
        for family in families
        for sample in family.samples
    }
    return values, {sample.name: family.type for family in families for sample in family.samples}


def agrees(name: str, ours: float, before: float, after: float) -> bool:
    """A value that was taken between two of the exporter's."""
    room = 3 if name.endswith("_total") else max(0.1 * abs(before), 30)
    return min(before, after) - room <= ours <= max(before, after) + room


def test_names_labels_types_and_values_are_those_of_node_exporter() -> None:
    """Others work on this machine: a value may leap for a moment. Only one that never agrees is wrong."""
    command = shutil.which("prometheus-node-exporter")
    assert command is not None, "`make setup` installs it"
    port = free_port()
    exporter = subprocess.Popen([command, f"--web.listen-address=127.0.0.1:{port}"], stderr=subprocess.DEVNULL)
    scanned = Scanned(ignore_interfaces=("veth.*", "lo"))
    never: dict[Sample, tuple[float, float, float]] | None = None
    try:
        wait_until(lambda: read_exporter(port), tolerate=OSError)
        for _ in range(READINGS_MAX):
            before, types = read_exporter(port)
            found = scanned.scan(SLOW).ask('{job="node"}')
            after, _ = read_exporter(port)
            ours = {
                (dict(key)["__name__"], tuple(p for p in key if p[0] not in ("__name__", "job"))): value
                for key, value in found.items()
            }
            compared = {key: (ours[key], before[key], after[key]) for key in ours.keys() & before.keys() & after.keys()}
            assert len(compared) > 150
            wrong = {key: values for key, values in compared.items() if not agrees(key[0], *values)}
            never = {key: values for key, values in wrong.items() if never is None or key in never}
            if not never:
                break
    finally:
        exporter.kill()
        exporter.wait()
    assert never == {}
    both = {name for name, _ in ours} & {name for name, _ in before}
    assert len(both) > 150
    table = scanned.store.table
    for name in both:
        kind = metadata_of(family_of(name, table.meanings), table.meanings).type
        assert {"untyped": "unknown"}.get(kind, kind) == types[name], name
        theirs = {labels for one, labels in before if one == name}
        # Newer ones tell the state that an administrator wants of an interface.
        names = {tuple(label for label, _ in labels if label != "adminstate") for labels in theirs}
        assert {
            tuple(label for label, _ in labels if label != "adminstate") for one, labels in ours if one == name
        } & names, name


PROC = {
    "stat": """cpu  30 0 0 0 0 0 0 0 0 0
cpu0 100 200 300 400 500 600 700 800 900 1000
intr 77 1 2 3
ctxt 5
btime 1700000000
processes 6
procs_running 2
procs_blocked 1
softirq 9 9
""",
    "loadavg": "0.50 1.25 2.00 1/200 999\n",
    "meminfo": "MemTotal:  100 kB\nActive(anon):  7 kB\nHugePages_Total:  3\n",
    "vmstat": "nr_free_pages 5\npgfault 6\noom_kill 7\n",
    "pressure/cpu": "some avg10=0.00 avg60=0.00 avg300=0.00 total=1500000\nfull avg10=0.00 total=9\n",
    "pressure/io": "some avg10=0.00 total=2000000\nfull avg10=0.00 total=1000000\n",
    "diskstats": " 259 0 nvme0n1 1 2 4 3000 5 6 8 7000 9 10000 11000 12 13 14 15000 16 17000\n"
    " 259 1 nvme0n1p1 1 2 3 4 5 6 7 8 9 10 11\n 7 0 loop0 1 2 3 4 5 6 7 8 9 10 11\n"
    " 8 1 sda1 1 2 3 4 5 6 7 8 9 10 11\n",
    "net/dev": "Inter-|   Receive  | Transmit\n face |bytes packets errs drop fifo frame compressed multicast|bytes\n"
    "  eth0: 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16\nveth12: 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16\n",
    "net/netstat": "TcpExt: SyncookiesSent Other\nTcpExt: 4 5\n",
    "net/snmp": "Ip: Forwarding X\nIp: 1 2\nTcp: CurrEstab\nTcp: 9\n",
    "net/snmp6": "Ip6InOctets 8\nIcmp6InMsgs 9\n",
    "net/sockstat": "sockets: used 100\nTCP: inuse 5 mem 2\n",
    "net/softnet_stat": "0000000a 00000001 00000002 0 0\n",
    "schedstat": "version 15\ncpu0 0 0 0 0 0 0 2000000000 3000000000 4\ndomain0 1\n",
    "sys/fs/file-nr": "100\t0\t9000\n",
    "sys/kernel/random/entropy_avail": "256\n",
    "sys/kernel/random/poolsize": "256\n",
    "sys/net/netfilter/nf_conntrack_count": "3\n",
    "sys/net/netfilter/nf_conntrack_max": "4\n",
    "net/arp": "IP address HW type Flags HW address Mask Device\n"
    "10.0.0.1 0x1 0x2 aa * eth0\n10.0.0.2 0x1 0x2 aa * eth0\n",
    "mdstat": "Personalities : [raid1]\nmd0 : active raid1 sdb1[1](F) sda1[0]\n      100 blocks super 1.2 [2/1] [U_]\n"
    "      [==>......]  recovery = 12.6% (12/100) finish=127.5min speed=33440K/sec\n\nunused devices: <none>\n",
    "self/mountinfo": "",
}
SYS = {
    "class/net/eth0/operstate": "up\n",
    "class/net/eth0/address": "aa:bb\n",
    "class/net/eth0/mtu": "1500\n",
    "class/net/eth0/speed": "1000\n",
    "class/net/eth0/carrier": "1\n",
    "class/hwmon/hwmon0/name": "coretemp\n",
    "class/hwmon/hwmon0/temp1_input": "45500\n",
    "class/thermal/thermal_zone0/temp": "40000\n",
    "class/thermal/thermal_zone0/type": "acpitz\n",
}
EXPECTED = {
    'node_cpu_seconds_total{mode="user"}': {"cpu=0,mode=user": 1.0},
    'node_cpu_guest_seconds_total{mode="nice"}': {"cpu=0,mode=nice": 10.0},
    "node_intr_total": {"": 77.0},
    "node_boot_time_seconds": {"": 1.7e9},
    "node_procs_running": {"": 2.0},
    "node_load5": {"": 1.25},
    '{__name__=~"node_memory_.*"}': {"": 3.0},
    "node_memory_Active_anon_bytes": {"": 7168.0},
    "node_vmstat_oom_kill": {"": 7.0},
    "node_vmstat_nr_free_pages": {},
    "node_pressure_cpu_waiting_seconds_total": {"": 1.5},
    "node_pressure_io_stalled_seconds_total": {"": 1.0},
    "node_disk_read_bytes_total": {"device=nvme0n1": 2048.0},
    "node_disk_io_time_seconds_total": {"device=nvme0n1": 10.0},
    "node_disk_flush_requests_time_seconds_total": {"device=nvme0n1": 17.0},
    "node_network_receive_multicast_total": {"device=eth0": 8.0},
    "node_network_transmit_carrier_total": {"device=eth0": 15.0},
    "node_netstat_TcpExt_SyncookiesSent": {"": 4.0},
    "node_netstat_TcpExt_Other": {},
    "node_netstat_Tcp_CurrEstab": {"": 9.0},
    "node_netstat_Ip6_InOctets": {"": 8.0},
    "node_sockstat_sockets_used": {"": 100.0},
    "node_sockstat_TCP_mem_bytes": {"": 2.0 * os.sysconf("SC_PAGE_SIZE")},
    "node_softnet_processed_total": {"cpu=0": 10.0},
    "node_schedstat_waiting_seconds_total": {"cpu=0": 3.0},
    "node_filefd_maximum": {"": 9000.0},
    "node_entropy_available_bits": {"": 256.0},
    "node_nf_conntrack_entries_limit": {"": 4.0},
    "node_arp_entries": {"device=eth0": 2.0},
    "node_md_state == 1": {"device=md0,state=recovering": 1.0},
    "node_md_disks > 0": {"device=md0,state=active": 1.0, "device=md0,state=failed": 1.0},
    "node_md_blocks_synced": {"device=md0": 12.0},
    "node_network_up": {"device=eth0": 1.0},
    "node_network_speed_bytes": {"device=eth0": 125e6},
    "node_hwmon_temp_celsius": {"chip=coretemp,sensor=temp1": 45.5},
    "node_thermal_zone_temp": {"type=acpitz,zone=0": 40.0},
    "backup_age_seconds": {"disk=a": 5.0},
    "node_textfile_scrape_error": {"": 1.0},
}


def test_every_source_says_what_its_file_says(tmp_path: Path) -> None:
    texts = {"a.prom": '# TYPE backup_age_seconds gauge\nbackup_age_seconds{disk="a"} 5\n', "b.prom": "no {metric"}
    for root, files in (("proc", PROC), ("sys", SYS), ("text", texts)):
        for name, text in files.items():
            file = tmp_path / root / name
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(text)
    scanned = Scanned(tmp_path / "proc", tmp_path / "sys", textfile_directory=tmp_path / "text").scan()
    for query, expected in EXPECTED.items():
        if query.startswith("{"):
            assert len(scanned.ask(query)) == 3
        else:
            assert scanned.now(query) == expected, query


def test_a_file_system_that_hangs_is_an_error_and_stops_nobody(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "self").mkdir()
    lines = [
        "1 0 8:1 / / rw - ext4 /dev/sda1 rw",
        "2 0 8:2 / /dead rw - nfs host:/x rw",
        "3 0 0:5 / /proc rw - proc proc rw",
    ]
    (tmp_path / "self" / "mountinfo").write_text("\n".join(lines) + "\n")
    answer = threading.Event()

    def statvfs(path: str) -> os.statvfs_result:
        if path == "/dead":
            answer.wait(300)
        return os.statvfs("/")

    systems = FileSystems(tmp_path, lambda _: False, statvfs)

    def errors() -> dict[str, float]:
        return {
            dict(labels)["mountpoint"]: value
            for labels, value in systems.read()
            if dict(labels)["__name__"] == "node_filesystem_device_error"
        }

    monkeypatch.setattr("manor.cantal.sources.hardware.STATVFS_WITHIN_S", 600.0)
    wait_until(lambda: errors() == {"/": 0.0}, tolerate=OSError)  # nobody waits for `/dead`
    monkeypatch.setattr("manor.cantal.sources.hardware.STATVFS_WITHIN_S", 0.01)
    wait_until(lambda: errors() == {"/": 0.0, "/dead": 1.0}, tolerate=OSError)
    answer.set()
    monkeypatch.setattr("manor.cantal.sources.hardware.STATVFS_WITHIN_S", 600.0)
    wait_until(lambda: errors() == {"/": 0.0, "/dead": 0.0}, tolerate=OSError)


def test_a_pipe_among_the_text_files_is_not_waited_for(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "a.prom")
    (tmp_path / "stat").write_text(PROC["stat"])
    scanned = Scanned(tmp_path, tmp_path, textfile_directory=tmp_path)
    reading = threading.Thread(target=scanned.scan, daemon=True)
    reading.start()
    reading.join(60)
    assert not reading.is_alive()
    assert scanned.now("node_textfile_scrape_error") == {"": 1.0}


def test_series_of_what_is_gone_end(tmp_path: Path) -> None:
    file = tmp_path / "net" / "dev"
    file.parent.mkdir()
    (tmp_path / "stat").write_text(PROC["stat"])
    head, numbers = "a\nb\n", "1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16"
    file.write_text(f"{head}eth0: {numbers}\nwg0: {numbers}\n")
    scanned = Scanned(tmp_path, tmp_path).scan()
    assert set(scanned.now("node_network_receive_bytes_total")) == {"device=eth0", "device=wg0"}
    file.write_text(f"{head}eth0: {numbers}\n")
    assert set(scanned.scan().now("node_network_receive_bytes_total")) == {"device=eth0"}
