"""Container metrics from cgroups, with cAdvisor's names.

cgroup v1, v2 and hybrid layouts are supported. The hierarchies are overlaid: one path is one container, and each metric
comes from the hierarchy that has its file. `cgroup_files.py` maps files to metrics.
"""

from __future__ import annotations

import os
import re
import select
from collections import Counter
from collections.abc import Iterator, Mapping, Set
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import numpy as np

from manor.cantal.sources.cgroup_files import NETWORK, NO_NETWORK, ROOT, ROOT_MEMORY, GroupFile, files_of
from manor.cantal.sources.container_images import Image, docker_image, lithos_image, measure_writable_layer
from manor.cantal.sources.readers import (
    NO_COLUMNS,
    NOT_A_NUMBER,
    SLOW,
    Descriptors,
    SeriesWriter,
    SourceReader,
    Tick,
    text_of,
)
from manor.cantal.sources.sysfs import read_text
from manor.cantal.store.series import Columns, JoinedColumns, labels_of
from manor.host.kernel.cgroups import parse_layout
from manor.host.kernel.mounts import parse_mount

LISTED_EVERY: Final = 5  # ticks; directory mtimes are too coarse to reveal every change
GROUPS_MAX: Final = 20_000  # per hierarchy
DEPTH_MAX: Final = 32
CONTROLLERS: Final = ("memory", "cpu", "cpuacct", "pids", "blkio", "name=systemd")
UNITS: Final = (".service", ".scope")
JOB: Final = "cadvisor"
TASK_STATES: Final = {"running": "R", "sleeping": "SI", "stopped": "Tt", "uninterruptible": "D"}

_LINKS_OF_LEAF: Final = 2  # each subdirectory adds a link, so a leaf's dozens of files need not be listed
_SELF_TEST: Final = "/_self-test:cmd.probe.0.scope"  # lithos' built-in container, which should leave no series
_LITHOS = re.compile(r"(?P<sandbox>[^:]+):(?P<process>[^:]+)\.(?P<number>\d+)\.scope")


@dataclass(eq=False)
class Container:
    """One cgroup and its state between ticks."""

    id: str  # path of the group, `/system.slice/nginx.service`
    name: str  # `nginx`
    lithos: Mapping[str, str]  # `sandbox`, `process`, `instance_name` if lithos started it
    feeds: list[SourceReader] = field(default_factory=list)
    network: tuple[int, SourceReader] | None = None  # of the process with this pid
    pids: dict[int, float] = field(default_factory=dict)  # with their start, seconds since 1970
    started: float | None = None
    has_series: bool = False
    image: Image = field(default_factory=Image)

    @property
    def labels(self) -> dict[str, str]:
        """Labels of the container's own series."""
        labels = {"job": JOB, "id": self.id, "name": self.name, "image": self.image.name, **self.lithos}
        return {name: text_of(os.fsencode(value)) for name, value in labels.items() if value}

    @property
    def labels_of_members(self) -> dict[str, str]:
        """Labels added to its process and application series."""
        return {"container": self.name, **self.lithos}


def container_at(path: str, foreign: Set[str] = frozenset()) -> Container:
    last = text_of(os.fsencode(path.rpartition("/")[2]))  # cgroup names can be any bytes
    name = last
    for unit in UNITS:
        name = name.removesuffix(unit)
    found = _LITHOS.fullmatch(last) if path not in foreign else None
    lithos = {}
    if found:
        lithos = {"sandbox": found["sandbox"], "process": found["process"], "instance_name": name.replace(":", "/", 1)}
    return Container(path, name, lithos)


def named_by(path: str, foreign: Set[str] = frozenset()) -> str | None:
    """Return the container that owns a cgroup: the lithos scope, or else the outermost systemd unit.

    `foreign` lists cgroups that imitate lithos's naming but belong to another user.
    """
    words = path.split("/")
    units = [depth for depth, word in enumerate(words) if word.endswith(UNITS)]
    ours = [depth for depth in units if _LITHOS.fullmatch(words[depth]) and "/".join(words[: depth + 1]) not in foreign]
    chosen = ours[-1:] or units[:1]
    return "/".join(words[: chosen[0] + 1]) if chosen else None


class Tree:
    """One hierarchy on disk: which of its groups are containers."""

    def __init__(self, root: Path) -> None:
        self.root = os.fspath(root)
        self.containers: frozenset[str] = frozenset()
        self.parents: frozenset[str] = frozenset()  # groups that have others below them
        self.foreign: set[str] = set()  # named as if they were lithos', but made by another user than the tree
        self._times: dict[str, int] = {}
        self._listed_ago = LISTED_EVERY

    def refresh(self) -> None:
        """List the tree again if need be."""
        self._listed_ago += 1
        if self._listed_ago >= LISTED_EVERY or self._is_changed():
            self._listed_ago = 0
            self._times, parents = {}, set[str]()
            self.foreign = set()
            self.containers = frozenset(self._walk(parents))
            self.parents = frozenset(parents)

    def _is_changed(self) -> bool:
        try:
            return any(os.stat(path).st_mtime_ns != time for path, time in self._times.items())
        except OSError:
            return True

    def _walk(self, parents: set[str]) -> Iterator[str]:
        waiting, seen, owner = [""], 0, None
        while waiting and seen < GROUPS_MAX:
            group = waiting.pop()
            seen += 1
            path = self.root + group
            try:
                status = os.stat(path)
                self._times[path] = status.st_mtime_ns
                owner = status.st_uid if owner is None else owner
                if status.st_uid != owner and _LITHOS.fullmatch(group.rpartition("/")[2]):
                    self.foreign.add(group)
                below = [] if status.st_nlink == _LINKS_OF_LEAF else self._children(group)
            except OSError:  # removed meanwhile
                continue
            if below:
                parents.add(group)
            named = named_by(group, self.foreign)
            if named is not None:
                if named == group and not group.endswith(_SELF_TEST):
                    yield group
            elif group and not below and self._has_processes(path):
                yield group
            if group.count("/") < DEPTH_MAX:
                waiting += below

    def _children(self, group: str) -> list[str]:
        with os.scandir(self.root + group) as entries:
            return [f"{group}/{entry.name}" for entry in entries if entry.is_dir(follow_symlinks=False)]

    def _has_processes(self, path: str) -> bool:
        try:
            with open(f"{path}/cgroup.procs", "rb") as file:
                return bool(file.read(1))
        except OSError:
            return False


class Containers:
    """All containers of one machine. One thread."""

    def __init__(self, proc_root: Path, sys_root: Path, fds: Descriptors, most: int = 500) -> None:
        self.layout = "none"  # v1, v2, hybrid
        self.known: dict[str, Container] = {}
        self.skipped = 0  # containers that have no series
        self.errors = 0  # texts that could not be understood
        self._proc_root = proc_root
        self._sys_root = sys_root
        self._fds = fds
        self._most = most
        self._mounts = -1
        self._poll = select.poll()
        self._trees: dict[str, tuple[Tree, tuple[GroupFile, ...]]] = {}
        self._order: tuple[str, ...] = ()  # controllers, as a process's group is looked up
        self._general = SeriesWriter()
        self._root = Container("/", "", {})
        self._usage = SeriesWriter()
        self._usage_columns: dict[tuple[Container, Image, tuple[tuple[str, str, str], ...]], Columns] = {}
        self._columns = NO_COLUMNS
        self._foreign: frozenset[str] = frozenset()
        self._members: tuple[Container, ...] = ()
        self._own_network = _namespace(proc_root, "self")

    # -- discovery -----------------------------------------------------------------------------------------------------

    def refresh(self, tick: Tick) -> None:
        """Discover the current containers."""
        if self._mounts < 0 or any(events & (select.POLLERR | select.POLLPRI) for _, events in self._poll.poll(0)):
            self._detect(tick)
        for tree, _ in self._trees.values():
            tree.refresh()
        self._foreign = frozenset().union(*(tree.foreign for tree, _ in self._trees.values()))
        there = {group for tree, _ in self._trees.values() for group in tree.containers}
        parents = {group for tree, _ in self._trees.values() for group in tree.parents}
        # An unnamed cgroup must be a leaf in every hierarchy.
        there -= {group for group in there & parents if named_by(group, self._foreign) is None}
        for gone in self.known.keys() - there:
            self._close(self.known.pop(gone), tick)
        for new in sorted(there - self.known.keys()):
            self.known[new] = container_at(new, self._foreign)
        self._give_series(tick)

    def _detect(self, tick: Tick) -> None:
        if self._mounts < 0:
            try:
                self._mounts = os.open(self._proc_root / "self" / "mountinfo", os.O_RDONLY | os.O_CLOEXEC)
            except OSError:
                return
            self._poll.register(self._mounts, select.POLLERR | select.POLLPRI)
        with open(self._mounts, "rb", closefd=False) as file:
            file.seek(0)
            lines = file.read().decode("utf-8", "surrogateescape").splitlines()
        layout = parse_layout(map(parse_mount, lines))
        for container in (self._root, *self.known.values()):
            self._close(container, tick)
            container.has_series, container.started = False, None  # it stays known, and so keeps its processes
        self._members = ()
        self.layout = layout.kind.value if layout.mounted else "none"
        self._trees = {str(root): (Tree(self._seen_here(root)), files_of(layout, root)) for root in layout.hierarchies}
        self._order = (*(name for name in CONTROLLERS if name in layout.controllers), "")
        self._open(self._root)
        has_memory = "memory" in layout.controllers and layout.controllers["memory"] != layout.unified
        has_memory |= any(os.path.exists(f"{tree.root}/memory.current") for tree, _ in self._trees.values())
        for source in ROOT if has_memory else (*ROOT, ROOT_MEMORY):
            self._root.feeds.append(SourceReader(source, os.fspath(self._proc_root), self._fds, self._root.labels))

    def _seen_here(self, mount_point: Path) -> Path:
        """The path at which the host's /sys is visible."""
        try:
            return self._sys_root / mount_point.relative_to("/sys")
        except ValueError:
            return mount_point

    def _give_series(self, tick: Tick) -> None:
        """Start collecting new containers up to the limit, lithos's first."""
        without = [container for container in self.known.values() if not container.has_series]
        room = self._most - (len(self.known) - len(without))
        for container in sorted(without, key=lambda one: not one.lithos)[: max(room, 0)]:
            container.image = self._find_image(container)
            self._open(container)
        self.skipped = max(0, len(without) - max(room, 0))

    def _open(self, container: Container) -> None:
        container.has_series, labels = True, container.labels
        for tree, rows in self._trees.values():
            for phase, row in enumerate(rows):
                source = row(container, self._device_name)
                container.feeds.append(SourceReader(source, tree.root + container.id, self._fds, labels, phase))

    def _find_image(self, container: Container) -> Image:
        if not container.lithos:
            return docker_image(self._sys_root.parent, container.id)
        lists = (read_text(Path(tree.root + container.id, "cgroup.procs")) for tree, _ in self._trees.values())
        return lithos_image(self._proc_root, container.pids or next(filter(None, lists), "").split())

    def _follow_image(self, container: Container, tick: Tick) -> None:
        """Relabel a container whose image has become known, or whose cgroup was reused for another release."""
        restarted = container.network is None or container.network[0] not in container.pids
        if container.pids and (restarted or (not container.image.name and tick.is_due(0))):
            image = self._find_image(container)
            if image.name and image != container.image:
                self._close(container, tick)
                container.image, container.started, self._members = image, None, ()
                self._open(container)

    def _close(self, container: Container, tick: Tick) -> None:
        for feed in container.feeds:
            feed.close(tick)
        if container.network is not None:
            container.network[1].close(tick)
        container.feeds, container.network = [], None

    def container_of(self, text: str) -> Container | None:
        """The container that a process with this /proc/PID/cgroup is in."""
        paths = {name: line.split(":", 2)[2] for line in text.splitlines() for name in line.split(":", 2)[1].split(",")}
        for name in self._order:
            path = paths.get(name, "/")
            found = self.known.get(named_by(path, self._foreign) or path)
            if found is not None:
                return found
        return None

    # -- metrics -------------------------------------------------------------------------------------------------------

    def scan(self, tick: Tick) -> None:
        """Read the controllers' files. Processes must already be assigned to their containers."""
        members = tuple(container for container in (self._root, *self.known.values()) if container.has_series)
        for container in members:
            self._follow_image(container, tick)
            container.feeds = [feed for feed in container.feeds if feed.scan(tick)]
            self.errors += sum(feed.failed is not None for feed in container.feeds)
            self._scan_network(container, tick)
            if container.started is None and container.pids:
                container.started = min(container.pids.values())
        if members != self._members:
            names = ("container_processes", "container_last_seen", "container_start_time_seconds")
            self._columns = Columns([labels_of(name, one.labels) for one in members for name in names])
            self._members = members
        values = [
            (
                NOT_A_NUMBER if one is self._root else len(one.pids),
                tick.now() / 1000,
                NOT_A_NUMBER if one.started is None else one.started,
            )
            for one in members
        ]
        numbers = np.array(values, np.float64).ravel()
        self._general.put(tick, self._columns, numbers, ~np.isnan(numbers))

    def scan_usage(
        self, tick: Tick, states: Mapping[int, str], file_systems: Mapping[str, tuple[str, os.statvfs_result]]
    ) -> None:
        """Add task states and disk space, given each process's state and the host's file systems by device."""
        columns, values = {}, list[float]()
        for container in self._members:
            is_root = container is self._root
            counts = Counter(states.values() if is_root else map(states.get, container.pids))
            samples = {
                ("tasks_state", "state", state): sum(counts[letter] for letter in letters)
                for state, letters in TASK_STATES.items()
            }
            layer = measure_writable_layer(self._proc_root, container.image, container.pids)
            visible = file_systems if layer is None else {container.image.device: (container.image.name, layer)}
            for device, (source, usage) in visible.items():
                if (is_root and source != "tmpfs") or device == container.image.device:
                    # A container's usage is that of its writable layer, and a read-only image has none.
                    used = usage.f_blocks - usage.f_bfree if is_root or layer is not None else 0
                    samples["fs_usage_bytes", "device", source] = used * usage.f_frsize
                    samples["fs_limit_bytes", "device", source] = usage.f_blocks * usage.f_frsize
                    samples["fs_inodes_total", "device", source] = usage.f_files
                    samples["fs_inodes_free", "device", source] = usage.f_ffree
            key = container, container.image, tuple(samples)
            columns[key] = self._usage_columns.get(key) or Columns(
                [labels_of(f"container_{name}", container.labels | {label: text}) for name, label, text in samples],
                SLOW,
            )
            values += samples.values()
        self._usage_columns = columns
        self._usage.put(tick, JoinedColumns(list(columns.values())), np.array(values, np.float64))

    def _scan_network(self, container: Container, tick: Tick) -> None:
        """The interfaces of its oldest process, if it has a network of its own."""
        oldest = min(container.pids, key=lambda pid: (container.pids[pid], pid), default=None)
        if container.network is not None and container.network[0] != oldest:
            container.network[1].close(tick)
            container.network = None
        if oldest is None:
            return
        if container.network is None:
            theirs = _namespace(self._proc_root, oldest)
            apart = theirs is not None and theirs != self._own_network
            source = NETWORK if apart else NO_NETWORK
            container.network = oldest, SourceReader(source, f"{self._proc_root}/{oldest}", self._fds, container.labels)
        container.network[1].scan(tick)

    def _device_name(self, number: str) -> str:
        """`8:0` -> `/dev/sda`; an unknown device keeps its number."""
        try:
            return "/dev/" + os.readlink(self._sys_root / "dev" / "block" / number).rpartition("/")[2]
        except OSError:
            return number


def _namespace(proc_root: Path, pid: int | str) -> int | None:
    try:
        return os.stat(f"{proc_root}/{pid}/ns/net").st_ino
    except OSError:
        return None
