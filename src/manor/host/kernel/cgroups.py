"""Create, limit, freeze and kill cgroups on v1, v2 and hybrid hosts.

A cgroup has the same path in every hierarchy, such as `/lithos.slice/shop:web.0.scope`. Sources: cgroups(7),
Documentation/admin-guide/cgroup-v2.rst.
"""

from __future__ import annotations

import contextlib
import errno
import os
import signal
import time
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from enum import Enum
from functools import cached_property, lru_cache
from pathlib import Path
from typing import Final

from manor.host.kernel import mounts
from manor.host.kernel.files import read_whole

KILL_WITHIN_S: Final = 10.0  # how long killed processes may take to vanish; one in uninterruptible sleep may never
KILL_POLL_S: Final = 0.01
FREEZE_WITHIN_S: Final = 0.5  # a process that waits for a disk may take long
FREEZE_POLL_S: Final = 0.0005

# What v2 calls the controllers of v1; the named hierarchy, which only groups, is the hierarchy itself there.
_ALIASES: Final = {"cpuacct": "cpu", "blkio": "io"}

# Mount options of a v1 hierarchy that are controllers; the rest are `rw`, `xattr`, `release_agent=...` and such.
_V1_CONTROLLERS: Final = frozenset(
    """
    cpu cpuacct cpuset memory devices freezer blkio pids net_cls net_prio perf_event hugetlb rdma misc debug
    """.split()  # noqa: SIM905 (a list of fifteen words reads better as words)
)


class Kind(Enum):
    """How the host has its controllers mounted."""

    V1 = "v1"
    HYBRID = "hybrid"
    V2 = "v2"


@dataclass(frozen=True, slots=True)
class Hierarchy:
    """A mounted hierarchy. `fstype` and `options` suffice to mount it again in another cgroup namespace."""

    path: Path
    fstype: str  # `cgroup` (v1) or `cgroup2`
    options: str  # `cpu,cpuacct`, `none,name=systemd`; empty for v2
    controllers: tuple[str, ...]  # as in mount options: `cpu`, `name=systemd`; of v2 those it really has

    @property
    def is_v2(self) -> bool:
        return self.fstype == "cgroup2"


@dataclass(frozen=True)
class Layout:
    """Where the hierarchies are mounted, as a process sees them."""

    mounted: tuple[Hierarchy, ...]

    @cached_property
    def kind(self) -> Kind:
        versions = {hierarchy.is_v2 for hierarchy in self.mounted}
        return Kind.HYBRID if len(versions) == 2 else Kind.V2 if True in versions else Kind.V1

    @cached_property
    def controllers(self) -> dict[str, Path]:
        """The hierarchy of each controller by name, and of a named one by `name=NAME`."""
        return {name: hierarchy.path for hierarchy in self.mounted for name in hierarchy.controllers}

    @cached_property
    def hierarchies(self) -> tuple[Path, ...]:
        """Where each hierarchy is mounted."""
        return tuple(hierarchy.path for hierarchy in self.mounted)

    @cached_property
    def unified(self) -> Path | None:
        """The mount of v2; in a hybrid layout it has no controller."""
        return next((hierarchy.path for hierarchy in self.mounted if hierarchy.is_v2), None)

    def hierarchy(self, controller: str) -> Path | None:
        """Where a controller is, by its name of v1 or v2; `name` is the hierarchy that only groups processes."""
        known = self.controllers
        if controller == "name":
            return next((path for name, path in known.items() if name.startswith("name=")), self.unified)
        return known.get(controller) or (known.get(_ALIASES.get(controller, "")) if self.kind is Kind.V2 else None)


def layout(pid: int | str = "self") -> Layout:
    """The layout that a process sees. Raises FileNotFoundError when no cgroup hierarchy is mounted."""
    found = parse_layout(mounts.read_mounts(pid))
    if not found.mounted:
        raise FileNotFoundError(errno.ENOENT, "no cgroup hierarchy is mounted", "/sys/fs/cgroup")
    return Layout(tuple(_with_v2_controllers(hierarchy) for hierarchy in found.mounted))


def _with_v2_controllers(hierarchy: Hierarchy) -> Hierarchy:
    if not hierarchy.is_v2:
        return hierarchy
    names = (hierarchy.path / "cgroup.controllers").read_text().split()
    return replace(hierarchy, controllers=tuple(names))


def parse_layout(mounted: Iterable[mounts.Mount]) -> Layout:
    """Find the hierarchies in a mount table, each once. The controllers of v2 are not filled in."""
    found: dict[str, Hierarchy] = {}
    for one in mounted:
        if one.fstype == "cgroup2":
            found.setdefault(one.device, Hierarchy(Path(one.target), one.fstype, "", ()))
        elif one.fstype == "cgroup":
            names = tuple(o for o in one.super_options if o in _V1_CONTROLLERS or o.startswith("name="))
            only_named = all(name.startswith("name=") for name in names)
            options = ",".join(["none", *names] if only_named else names)
            found.setdefault(one.device, Hierarchy(Path(one.target), one.fstype, options, names))
    return Layout(tuple(found.values()))


def join(path: str, controllers: Iterable[str] | None = None, pid: int = 0, *, at: Layout | None = None) -> None:
    """Create a cgroup if needed and move a process (0: the caller) into it.

    Uses the hierarchies of `controllers`, by default all. Controllers that the host lacks are skipped.
    """
    at = at or layout()
    wanted = at.hierarchies if controllers is None else map(at.hierarchy, controllers)
    for hierarchy in dict.fromkeys(h for h in wanted if h is not None):
        group = _group(hierarchy, path)
        _make(hierarchy, group, at)
        (group / "cgroup.procs").write_text(str(pid))


def _make(hierarchy: Path, group: Path, at: Layout) -> bool:
    """Create a cgroup and its parents, and return whether it is new. An existing one costs a single system call."""
    try:
        os.mkdir(group)
    except FileExistsError:
        return False
    except FileNotFoundError:
        if group.parent == hierarchy:
            raise
        _make(hierarchy, group.parent, at)
        with contextlib.suppress(FileExistsError):
            os.mkdir(group)
    if hierarchy == at.unified:
        _hand_down(group.parent)
    elif hierarchy == at.controllers.get("cpuset"):
        for name in ("cpuset.cpus", "cpuset.mems"):  # v1: a new group has none, and nothing may join it before it has
            if os.path.exists(f"{group}/{name}"):
                _inherit(group, name)
    return True


def _inherit(group: Path, name: str) -> str:
    """Fill an empty cpuset file from the parent, which another process may have created but not filled yet."""
    if not (value := (group / name).read_text().strip()):
        value = _inherit(group.parent, name)
        (group / name).write_text(value)
    return value


def _hand_down(parent: Path) -> None:
    """On v2, enable the parent's controllers for its children, one at a time because any may be refused."""
    with contextlib.suppress(FileNotFoundError):
        enabled = read_whole(f"{parent}/cgroup.subtree_control").split()
        for name in read_whole(f"{parent}/cgroup.controllers").split():
            if name in enabled:
                continue
            with contextlib.suppress(OSError):  # it has processes of its own, or the controller is bound elsewhere
                (parent / "cgroup.subtree_control").write_bytes(b"+" + name)


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """Resource limits of a cgroup. None means unlimited."""

    memory: int | None = None  # bytes, swap included
    memory_high: int | None = None  # throttling threshold (v2)
    cpu_shares: int | None = None  # in units of v1: 1024 is the usual weight
    cpu_quota: float | None = None  # in CPUs
    io_weight: int | None = None  # 1 to 10,000 (v2)
    tasks: int | None = None


_CPU_PERIOD_US: Final = 100_000
_NO_LIMIT: Final = {"v1": "-1", "v2": "max"}


def make(path: str, controllers: Iterable[str] | None = None, *, at: Layout) -> tuple[Path, ...]:
    """Create a cgroup if needed and return its directory in each hierarchy."""
    wanted = at.hierarchies if controllers is None else map(at.hierarchy, controllers)
    groups = []
    for hierarchy in dict.fromkeys(h for h in wanted if h is not None):
        groups.append(_group(hierarchy, path))
        _make(hierarchy, groups[-1], at)
    return tuple(groups)


def make_limited(
    path: str, controllers: Iterable[str], limits: Limits, *, at: Layout
) -> tuple[tuple[Path, ...], list[str]]:
    """`make` and `limit` in one step, which spares a new cgroup the writing of its defaults."""
    groups = {one: _group(one, path) for one in map(at.hierarchy, controllers) if one is not None}
    existing = [group for hierarchy, group in groups.items() if not _make(hierarchy, group, at)]
    needed = (files for files in _limit_files(limits, at) if files.is_limited or existing)
    return tuple(groups.values()), _write_limits(path, needed, at)


def limit(path: str, limits: Limits, *, at: Layout) -> list[str]:
    """Write the limits of an existing cgroup. Returns the names of those that this host cannot enforce."""
    return _write_limits(path, _limit_files(limits, at), at)


def _write_limits(path: str, limits: Iterable[_LimitFiles], at: Layout) -> list[str]:
    lacking = []
    for files in limits:
        group = at.hierarchy(files.controller)
        try:
            if group is None:
                raise FileNotFoundError
            _write_limit(_group(group, path), files)
        except FileNotFoundError:
            if files.is_limited:
                lacking.append(files.name)
    return lacking


@dataclass(frozen=True, slots=True)
class _LimitFiles:
    name: str
    controller: str
    is_limited: bool
    texts: Mapping[str, str]


def _limit_files(limits: Limits, at: Layout) -> Iterator[_LimitFiles]:
    """Source: Documentation/admin-guide/cgroup-v1 and cgroup-v2.rst."""
    v2 = at.kind is Kind.V2
    none = _NO_LIMIT["v2" if v2 else "v1"]

    def value(number: int | None) -> str:
        return none if number is None else str(number)

    memory, quota, shares = limits.memory, limits.cpu_quota, limits.cpu_shares or 1024
    if v2:
        texts = {"memory.max": value(memory), "memory.swap.max": "max" if memory is None else "0"}
    else:
        texts = {"memory.limit_in_bytes": value(memory), "memory.memsw.limit_in_bytes": value(memory)}
    yield _LimitFiles("memory-limit", "memory", memory is not None, texts)
    high = limits.memory_high
    yield _LimitFiles("memory-high", "memory", high is not None, {"memory.high": value(high)})
    weight = {"cpu.weight": str(1 + (shares - 2) * 9999 // 262142)} if v2 else {"cpu.shares": str(shares)}
    yield _LimitFiles("cpu-shares", "cpu", limits.cpu_shares is not None, weight)
    quota_us = None if quota is None else round(quota * _CPU_PERIOD_US)
    per_period = {"cpu.max": f"{value(quota_us)} {_CPU_PERIOD_US}"} if v2 else {"cpu.cfs_quota_us": value(quota_us)}
    yield _LimitFiles("cpu-quota", "cpu", quota is not None, per_period)
    io_weight = {"io.weight": str(limits.io_weight or 100)}
    yield _LimitFiles("io-weight", "io", limits.io_weight is not None, io_weight)
    tasks = "max" if limits.tasks is None else str(limits.tasks)
    yield _LimitFiles("pids-limit", "pids", limits.tasks is not None, {"pids.max": tasks})


def _write_limit(group: Path, files: _LimitFiles) -> None:
    """Write related limit files. The memory limit may never exceed memory plus swap, so both orders are tried."""
    opened: list[tuple[int, bytes]] = []
    try:
        for name, text in files.texts.items():
            with contextlib.suppress(FileNotFoundError):  # without swap accounting v1 has the first one only
                opened.append((os.open(f"{group}/{name}", os.O_WRONLY | os.O_CLOEXEC), text.encode()))
        if not opened:
            raise FileNotFoundError
        try:
            for fd, content in opened:
                os.write(fd, content)
        except OSError as error:
            if error.errno not in (errno.EINVAL, errno.EBUSY):
                raise
            for fd, content in [*reversed(opened), *opened]:
                os.write(fd, content)
    finally:
        for fd, _ in opened:
            os.close(fd)


def oom_kills(path: str, *, at: Layout) -> int | None:
    """Count the cgroup's processes killed by the OOM killer, for its limit or the machine's. None if unknown."""
    if (hierarchy := at.hierarchy("memory")) is None:
        return None
    file = "memory.events" if hierarchy == at.unified else "memory.oom_control"
    try:
        words = read_whole(f"{_group(hierarchy, path)}/{file}").split()
        return int(words[words.index(b"oom_kill") + 1])
    except (OSError, ValueError):
        return None


def processes(path: str, *, recursive: bool = False, at: Layout | None = None) -> list[int]:
    """Pids in the group (and in those below it), in any hierarchy; empty when there is no such group."""
    found: set[int] = set()
    for hierarchy in (at or layout()).hierarchies:
        own = _group(hierarchy, path)
        for group in _groups_below(own) if recursive else [own]:
            with contextlib.suppress(OSError):  # removed meanwhile: ENOENT or ENODEV
                found.update(int(line) for line in (group / "cgroup.procs").read_text().split())
    return sorted(found - {0})  # 0: a process of another pid namespace


def remove(path: str, *, at: Layout | None = None) -> None:
    """Remove the group and those below it from every hierarchy, as far as they exist. Kills nothing.

    Raises OSError (EBUSY) when there are processes in it.
    """
    for hierarchy in (at or layout()).hierarchies:
        try:
            _group(hierarchy, path).rmdir()  # most have no children, and listing one is slow
        except OSError:
            for group in _groups_below(_group(hierarchy, path)):
                with contextlib.suppress(FileNotFoundError):
                    group.rmdir()


def kill_all(path: str, *, within_s: float = KILL_WITHIN_S, at: Layout | None = None) -> bool:
    """Kill every process of the group and of those below it until none is left; False when some outlive `within_s`."""
    at = at or layout()
    deadline = time.monotonic() + within_s
    while pids := processes(path, recursive=True, at=at):
        if time.monotonic() >= deadline:
            return False
        if not _kill_v2(path, at):
            with contextlib.suppress(OSError):  # a frozen process dies only once it is thawed
                thaw(path, at=at)
            for pid in pids:
                _kill_member(path, pid)
        time.sleep(KILL_POLL_S)
    return True


def _kill_v2(path: str, at: Layout) -> bool:
    """Kill atomically through `cgroup.kill`. Returns False where that is unavailable."""
    if at.kind is not Kind.V2 or at.unified is None:
        return False
    try:
        (_group(at.unified, path) / "cgroup.kill").write_text("1")
    except OSError:  # before Linux 5.14, or the group is gone
        return False
    return True


def _kill_member(path: str, pid: int) -> None:
    """Open a pidfd, then check membership before killing, because the PID may have been reused."""
    try:
        pidfd = os.pidfd_open(pid)
    except ProcessLookupError:
        return
    try:
        if any(_is_below(group, path) for group in groups_of(pid).values()):
            signal.pidfd_send_signal(pidfd, signal.SIGKILL)
    except (ProcessLookupError, FileNotFoundError):  # ended meanwhile
        pass
    finally:
        os.close(pidfd)


def freeze(path: str, *, at: Layout, within_s: float = FREEZE_WITHIN_S) -> bool:
    """Freeze a cgroup. On timeout, thaw it and return False."""
    file, word, seen = _freezer(path, at)
    file.write_text(word)
    deadline = time.monotonic() + within_s
    while seen[1] not in (file.parent / seen[0]).read_text():
        if time.monotonic() >= deadline:
            thaw(path, at=at)
            return False
        time.sleep(FREEZE_POLL_S)
    return True


def thaw(path: str, *, at: Layout) -> None:
    """Thaw a cgroup. Raises OSError if it does not exist."""
    file, word, _ = _freezer(path, at)
    file.write_text("0" if word == "1" else "THAWED")


def _freezer(path: str, at: Layout) -> tuple[Path, str, tuple[str, str]]:
    """Return the control file, the value that freezes, and the (file, text) that confirms it."""
    v1 = at.controllers.get("freezer")
    if v1 is not None:
        return _group(v1, path) / "freezer.state", "FROZEN", ("freezer.state", "FROZEN")
    if at.unified is None:
        raise FileNotFoundError(errno.ENOENT, "no hierarchy can freeze", path)
    return _group(at.unified, path) / "cgroup.freeze", "1", ("cgroup.events", "frozen 1")


def groups_of(pid: int | str = "self") -> dict[str, str]:
    """The group of a process per hierarchy, `cpu,cpuacct` -> `/path`; v2 has the key `""`. Source: cgroups(7)."""
    result = {}
    for line in Path(f"/proc/{pid}/cgroup").read_text(errors="surrogateescape").splitlines():
        _number, controllers, path = line.split(":", 2)
        result[controllers] = path
    return result


def _is_below(group: str, path: str) -> bool:
    return group == path or group.startswith(path.rstrip("/") + "/")


@lru_cache(maxsize=4096)  # all groups of hundreds of containers, which are asked for at each start
def _group(hierarchy: Path, path: str) -> Path:
    """Return a cgroup's directory. Raises ValueError for the root or a path that escapes it."""
    words = [word for word in path.split("/") if word]
    if not words or ".." in words or "." in words:
        raise ValueError(f"`{path}` is not the path of a cgroup; write one such as `/lithos.slice`")
    return hierarchy / "/".join(words)


def _groups_below(group: Path) -> Iterator[Path]:
    """The group's directories, the deepest first."""
    for directory, _names, _files in os.walk(group, topdown=False):
        yield Path(directory)
