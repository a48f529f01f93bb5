"""RAID, file system and /sys metrics from fixtures."""

import os
from pathlib import Path

import pytest

from manor.cantal.sources.readers import CachedFile, Descriptors
from tests.cantal.sources.manual_scanner import Scanned
from tests.cantal.sources.test_containers import put

FILES = {
    "proc/stat": "cpu  1 1\ncpu0 1 1\nintr 1\nbtime 1700000000\n",
    "proc/mdstat": """Personalities : [raid1]
md1 : active raid1 vda[0] vdb[1]
      100 blocks [2/2] [UU]
\x20\x20
md2 : active raid5 vdc[0] vdd[1](F) vde[2] vdf[3](S)
      200 blocks super 1.2 [3/2] [U_U]
      [=>....]  recovery = 10.0% (20/200) finish=1min

md3 : active (auto-read-only) raid1 vdg[0] vdh[1]
      300 blocks [2/2] [UU]
      \tresync=PENDING
md_home : inactive vdi[0](S)
""",
    "proc/1/mountinfo": "1 0 8:1 / / rw - ext4 a ro\n2 0 8:2 / /tmp ro - ext4 b rw\n3 0 8:3 / /etc rw - ext4 c rw\n",
    "proc/net/udp": "header\n 1: 0:1 0:0 07 0000000A:00000010 0\n 2: 0:2 0:0 07 00000000:00000001 0\n",
    "proc/diskstats": "8 0 sda" + " 1" * 11 + "\n8 1 sda1" + " 1" * 11,
    "run/udev/data/b8:0": "E:ID_MODEL=Big\n",
    "sys/class/hwmon/hwmon0/name": "acpitz",
    "sys/class/hwmon/hwmon0/fan1_min": "600",
    "sys/class/hwmon/hwmon1/name": "acpitz",
    "sys/class/hwmon/hwmon1/temp1_crit": "95500",
    "sys/class/net/bonding_masters": "b0",
    "sys/class/net/b0/bonding/slaves": "e0 e1",
    "sys/class/net/b0/lower_e0/bonding_slave/mii_status": "up",
    "sys/class/net/b0/lower_e1/bonding_slave/mii_status": "down",
    "sys/class/nvme/nvme0/state": "live",
    "sys/class/power_supply/B/voltage_now": "12500000",
    "sys/devices/system/cpu/cpu3/cpufreq/scaling_max_freq": "3000000",
    "sys/devices/system/edac/mc/mc0/ue_count": "4",
}
EXPECTED = {
    "node_md_state == 1": {
        "device=md1,state=active": 1,
        "device=md2,state=recovering": 1,
        "device=md3,state=resync": 1,
        "device=md_home,state=inactive": 1,
    },
    'sum by (state) (node_md_disks{device="md2"})': {"state=active": 2, "state=failed": 1, "state=spare": 1},
    "node_md_blocks_synced > 0": {"device=md1": 100, "device=md2": 20},
    "sum by (device) (node_filesystem_readonly)": {"device=a": 1, "device=b": 1, "device=c": 0},
    "sum by (device) (node_filesystem_forced_readonly)": {"device=a": 1, "device=b": 0, "device=c": 0},
    "node_udp_queues": {"ip=v4,queue=tx": 10, "ip=v4,queue=rx": 17},
    "node_disk_info": {"device=sda,major=8,minor=0,model=Big": 1},
    "node_hwmon_fan_min_rpm": {"chip=acpitz,sensor=fan1": 600},
    "node_hwmon_temp_crit_celsius * on (chip) node_hwmon_chip_names": {"chip=acpitz_hwmon1": 95.5},
    "node_bonding_active / node_bonding_slaves": {"master=b0": 0.5},
    "node_nvme_info": {"device=nvme0,state=live": 1},
    "node_power_supply_voltage_volt": {"power_supply=B": 12.5},
    "node_cpu_scaling_frequency_max_hertz": {"cpu=3": 3e9},
    "node_edac_uncorrectable_errors_total": {"controller=0": 4},
    "node_timex_tick_seconds": {"": pytest.approx(1 / os.sysconf("SC_CLK_TCK"), rel=0.11)},
}


def test_device_metrics(tmp_path):
    for name, text in FILES.items():
        put(tmp_path / name, text)
    scanned = Scanned(tmp_path / "proc", tmp_path / "sys")
    scanned.until(lambda: len(scanned.ask("node_filesystem_readonly")) == 3)
    assert {query: scanned.now(query) for query in EXPECTED} == EXPECTED


def test_a_kernel_file_longer_than_a_page_is_read_to_its_end():
    last_line = Path("/proc/self/maps").read_bytes().splitlines()[-1]
    assert CachedFile("/proc/self/maps", Descriptors(0)).read().splitlines()[-1] == last_line
