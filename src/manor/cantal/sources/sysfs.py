"""Device metrics from /sys, with node_exporter's names: sensors, ECC memory, bonding, CPU frequency, power, disks.

Sources: the kernel's Documentation/ABI and Documentation/hwmon/sysfs-interface.rst.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final, TypeAlias

from manor.cantal.promql.arrays import Labels
from manor.cantal.sources.machine import PARTITION
from manor.cantal.store.series import labels_of

Sample: TypeAlias = tuple[Labels, float]


def read_text(path: Path) -> str:
    """Return a file's stripped text, or "" if it cannot be read, as for a device that is down."""
    try:
        with open(path, "rb", buffering=0) as file:
            return (file.read() or b"").decode("utf-8", "replace").strip()  # None: a driver returned EAGAIN
    except OSError:
        return ""


def _attribute(path: Path, name: str, labels: Mapping[str, str], divisor: float = 1) -> Iterator[Sample]:
    """Yield a numeric attribute, if the device has it."""
    try:
        value = float(read_text(path))
    except ValueError:
        return
    yield labels_of(name, labels), value / divisor


_SENSOR_FILE = re.compile(r"(in|cpu|fan|pwm|temp|curr|power|energy|humidity|intrusion)(\d+)(?:_(\w+))?")
_SENSOR_UNITS: Final = {
    "in": ("_volts", 1e3),
    "cpu": ("_volts", 1e3),
    "temp": ("_celsius", 1e3),
    "curr": ("_amps", 1e3),
    "power": ("_watt", 1e6),
    "energy": ("_joule_total", 1e6),
    "humidity": ("", 1e6),
}


def _sensor_unit(kind: str, item: str) -> tuple[str, float]:
    """Return the metric name suffix and the divisor of a hwmon attribute."""
    match kind, item:
        case _, "alarm" | "fault" | "type":
            return "", 1
        case _, "beep":
            return "_enabled", 1
        case "fan", "input" | "min" | "max" | "target":
            return "_rpm", 1
        case "power", "accuracy":
            return "", 1e6
        case "power", _ if item.startswith("average_interval"):
            return "_seconds", 1e3
    return _SENSOR_UNITS.get(kind, ("", 1))


def _clean(name: str) -> str:
    return re.sub(r"[^a-z0-9:_]", "_", name.lower()).strip("_")


def sensors(sys_root: Path) -> Iterator[Sample]:
    """Yield hwmon sensors with their limits and alarms, and thermal zones."""
    chips: set[str] = set()
    for path in sorted(sys_root.glob("class/hwmon/hwmon*")):
        name = _clean(read_text(path / "name"))
        device = (path / "device").resolve() if (path / "device").exists() else None
        chip = "_".join(filter(None, map(_clean, device.parts[-2:]))) if device else name or path.name
        if chip in chips:  # dashboards join on `chip`, so it must be unique
            chip = f"{chip}_{path.name}"
        chips.add(chip)
        if name:
            yield labels_of("node_hwmon_chip_names", chip=chip, chip_name=name), 1.0
        # Older drivers keep their attributes in the device's directory.
        files = {file.name: file for directory in (device, path) if directory for file in directory.glob("*")}
        for found in filter(None, map(_SENSOR_FILE.fullmatch, sorted(files))):
            kind, index, item = found.groups("")
            file, labels = files[found[0]], {"chip": chip, "sensor": kind + index}
            if item == "label":
                yield labels_of("node_hwmon_sensor_label", labels, label=read_text(file)), 1.0
                continue
            unit, divisor = _sensor_unit(kind, item)
            is_main = not item or (item == "input" and kind + index not in files)
            yield from _attribute(file, f"node_hwmon_{kind}{'' if is_main else '_' + item}{unit}", labels, divisor)
    for path in sorted(sys_root.glob("class/thermal/thermal_zone*")):
        zone = {"zone": path.name.removeprefix("thermal_zone"), "type": read_text(path / "type")}
        yield from _attribute(path / "temp", "node_thermal_zone_temp", zone, 1000)


def edac(sys_root: Path) -> Iterator[Sample]:
    """Yield ECC memory error counts."""
    for path in sorted(sys_root.glob("devices/system/edac/mc/mc[0-9]*")):
        labels = {"controller": path.name.removeprefix("mc")}
        for prefix, kind in (("ce", "correctable"), ("ue", "uncorrectable")):
            yield from _attribute(path / f"{prefix}_count", f"node_edac_{kind}_errors_total", labels)
            rows = {row.name.removeprefix("csrow"): row / f"{prefix}_count" for row in sorted(path.glob("csrow*"))}
            for row, file in {**rows, "unknown": path / f"{prefix}_noinfo_count"}.items():
                yield from _attribute(file, f"node_edac_csrow_{kind}_errors_total", {**labels, "csrow": row})


def bonding(sys_root: Path) -> Iterator[Sample]:
    """Yield the number of configured and working links of each bonded interface."""
    net = sys_root / "class/net"
    for master in read_text(net / "bonding_masters").split():
        links = read_text(net / master / "bonding/slaves").split()
        states = [
            read_text(net / master / f"lower_{link}/bonding_slave/mii_status")
            or read_text(net / master / f"slave_{link}/bonding_slave/mii_status")
            for link in links
        ]
        yield labels_of("node_bonding_slaves", master=master), len(links)
        yield labels_of("node_bonding_active", master=master), states.count("up")


def cpu_frequency(sys_root: Path) -> Iterator[Sample]:
    for path in sorted(sys_root.glob("devices/system/cpu/cpu[0-9]*/cpufreq")):
        labels = {"cpu": path.parent.name.removeprefix("cpu")}
        for source, family in (("scaling", "node_cpu_scaling_frequency"), ("cpuinfo", "node_cpu_frequency")):
            for item, suffix in (("cur", ""), ("min", "_min"), ("max", "_max")):
                for series, khz in _attribute(path / f"{source}_{item}_freq", f"{family}{suffix}_hertz", labels):
                    yield series, khz * 1000
        current = read_text(path / "scaling_governor")
        for governor in read_text(path / "scaling_available_governors").split():
            yield labels_of("node_cpu_scaling_governor", labels, governor=governor), float(governor == current)


_SUPPLY_LABELS: Final = (
    "capacity_level", "charge_type", "health", "manufacturer", "model_name", "scope", "serial_number", "status",
    "technology", "type", "usb_type",
)  # fmt: skip
_SUPPLY_NAMES: Final = {
    "charge_now": "charge_ampere",
    "current_now": "current_ampere",
    "cycle_count": "cyclecount",
    "energy_now": "energy_watthour",
    "power_now": "power_watt",
    "time_to_empty_now": "time_to_empty_seconds",
    "time_to_full_now": "time_to_full_seconds",
    "voltage_now": "voltage_volt",
}
_SUPPLY_UNITS: Final = (  # attribute pattern, metric name suffix, divisor
    (r"authentic|calibrate|capacity\w*|cycle_count|online|present|time_to_\w+_now|\w+_threshold", "", 1),
    (r"temp\w*", "_celsius", 10),
    (r"(charge|constant_charge|current|energy|input_current|power|precharge|voltage)_\w+", "", 1e6),
)


def power_supplies(sys_root: Path) -> Iterator[Sample]:
    for path in sorted(sys_root.glob("class/power_supply/*")):
        labels = {"power_supply": path.name}
        info = {name: read_text(path / name) for name in _SUPPLY_LABELS}
        yield labels_of("node_power_supply_info", info | labels), 1.0
        for file in sorted(path.glob("*")):
            for pattern, unit, divisor in _SUPPLY_UNITS:
                if re.fullmatch(pattern, file.name):
                    name = _SUPPLY_NAMES.get(file.name, file.name)
                    yield from _attribute(file, f"node_power_supply_{name}{unit}", labels, divisor)
                    break


def disks(proc_root: Path, sys_root: Path) -> Iterator[Sample]:
    """Yield the identity of block devices, from udev's database, and of NVMe controllers."""
    for line in read_text(proc_root / "diskstats").splitlines():
        major, minor, device = line.split()[:3]
        if PARTITION.fullmatch(os.fsencode(device)):
            continue
        udev = dict(re.findall(r"(?m)^E:(\w+)=(.*)", read_text(sys_root.parent / f"run/udev/data/b{major}:{minor}")))
        info = {name: udev.get(f"ID_{name.upper()}", "") for name in ("model", "path", "revision", "wwn")}
        info["serial"] = udev.get("SCSI_IDENT_SERIAL") or udev.get("ID_SERIAL_SHORT", "")
        yield labels_of("node_disk_info", info, device=device, major=major, minor=minor), 1.0
    for path in sorted(sys_root.glob("class/nvme/*")):
        info = {name: read_text(path / name) for name in ("model", "serial", "state")}
        info["firmware_revision"] = read_text(path / "firmware_rev")
        yield labels_of("node_nvme_info", info, device=path.name), 1.0
