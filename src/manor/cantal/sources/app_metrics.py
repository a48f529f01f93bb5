"""Application metrics: discover processes that use `prometheus_client` in multiprocess mode and read their files.

Each process's environment is checked once for a metrics directory. That directory is untrusted, so it is opened in a
separate thread, with the process's credentials, without symlink escapes, and only for regular files on local file
systems. A hung open blocks that thread, never the scan.

Every tick then reads each open file once. A dead writer's values are folded into a base total, so counters never
decrease. A directory is closed when its last writer exits.
"""

from __future__ import annotations

import ctypes
import logging
import os
import pwd
import queue
import stat
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np

from manor.cantal.exposition import exported
from manor.cantal.promql.arrays import Floats, Labels
from manor.cantal.sources.multiprocess_files import Entries, Key, Malformed, Merged, kind_of, used_bytes
from manor.cantal.sources.processes import Process
from manor.cantal.sources.readers import NO_COLUMNS, Descriptors, SeriesWriter, Tick
from manor.cantal.store.series import REFUSED, Columns, SeriesTable, labels_of
from manor.host.kernel import syscalls
from manor.host.kernel.files import closing_fd
from manor.host.kernel.fs_credentials import FileIdentity, opening_files_as
from manor.host.kernel.rooted_paths import open_beneath_no_symlinks, open_inside

ENVIRONMENT_BYTES_MAX: Final = 128 << 10
VARIABLES: Final = (b"PROMETHEUS_MULTIPROC_DIR=", b"prometheus_multiproc_dir=")
FILES_MAX: Final = 4096  # of a directory
OPENED_AT_ONCE: Final = 256
DIRECTORIES_MAX: Final = 256  # of a user
BYTES_PER_USER_MAX: Final = 32 << 20
OPENED_WITHIN_S: Final = 2.0
UNKNOWN_WRITER_TICKS: Final = 4
SLOW_AGAIN_S: Final = 10.0  # retry delay after one slow open, which may be due to load
LEFT_ALONE_S: Final = 3600.0  # a path that hangs
HUNG_MAX: Final = 4  # then no new directories are opened
YOUNG_S: Final = 60.0  # how long a missing directory is retried at every tick
LOOKED_FOR_EVERY_S: Final = 10.0
UNREADABLE_TICKS: Final = (10, 150)  # the first and the longest wait for an environment that cannot be read
DEFECT_LOGGED_EVERY_S: Final = 600.0
DEFECTS_MAX: Final = 100
FILE_SYSTEMS: Final = frozenset(  # f_type of statfs(2): ext4, xfs, btrfs, f2fs, bcachefs, zfs, overlay, tmpfs
    (0xEF53, 0x58465342, 0x9123683E, 0xF2F52010, 0xCA451A4E, 0x2FC12FC1, 0x794C7630, 0x01021994)
)
OUR_NAMES: Final = ("node_", "container_", "process_", "machine_", "cantal_", "lithos_", "verwalter_", "manor_problem")
OUR_LABELS: Final = frozenset({"instance", "job", "container", "sandbox", "process", "instance_name"})
FALLS_BY_ROUNDING: Final = 1e-9  # tolerance for a different summation order

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class Limits:
    """`series.*` of agent.yaml."""

    per_user: int = 20_000
    per_directory: int = 5_000


class OpenedDirectory(NamedTuple):
    """A process's opened metrics directory."""

    fd: int
    place: tuple[int, int]  # device, inode
    path: str
    identity: FileIdentity
    inner_pid: str


class DirectoryListing(NamedTuple):
    """A directory's current inodes by name, and its newly opened files."""

    inodes: dict[str, int]
    opened: dict[str, int]
    refused: dict[str, str]
    changed_at: int


class Unreadable(Exception):
    """The environment cannot be read now."""


# -- in the thread that opens ------------------------------------------------------------------------------------------


def find(proc_root: str, process: Process) -> OpenedDirectory | None:
    """Open the process's metrics directory, if it has one. Raises Unreadable or OSError."""
    path = f"{proc_root}/{process.pid}"
    try:
        with open(f"{path}/environ", "rb") as file:
            variables = file.read(ENVIRONMENT_BYTES_MAX).split(b"\0")
        with open(f"{path}/status", "rb") as file:
            status = dict(line.split(b":", 1) for line in file.read(65_536).splitlines() if b":" in line)
    except OSError as error:
        raise Unreadable(str(error)) from error
    named = next((one[len(name) :] for name in VARIABLES for one in variables if one.startswith(name)), b"")
    if not named:
        return None
    ids = [[int(word) for word in status[name].split()] for name in (b"Uid", b"Gid", b"Groups")]
    identity = FileIdentity(ids[0][3], ids[1][3], tuple(ids[2]))
    inner = status.get(b"NSpid", str(process.pid).encode()).split()[-1].decode()
    text = os.fsdecode(named)
    with (
        closing_fd(os.open(f"{path}/{'root' if text.startswith('/') else 'cwd'}", os.O_PATH | os.O_DIRECTORY)) as root,
        opening_files_as(identity),
        closing_fd(open_inside(root, text, os.O_PATH | os.O_DIRECTORY)) as fd,
    ):
        _check_file_system(fd)
        opened = os.open(".", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC, dir_fd=fd)
    facts = os.fstat(opened)
    return OpenedDirectory(opened, (facts.st_dev, facts.st_ino), text, identity, inner)


def list_files(fd: int, identity: FileIdentity, known: dict[str, int]) -> DirectoryListing:
    """Open the files that are new. `known`: inodes of those that were seen before."""
    changed_at = os.fstat(fd).st_mtime_ns
    inodes, opened, refused = dict[str, int](), dict[str, int](), dict[str, str]()
    with opening_files_as(identity), os.scandir(fd) as entries:
        for entry in entries:
            if kind_of(entry.name) is None or len(inodes) >= FILES_MAX:
                continue
            inodes[entry.name] = entry.inode()
            if known.get(entry.name) == entry.inode():
                continue
            if len(opened) >= OPENED_AT_ONCE:
                changed_at = 0  # so that it is listed again
                continue
            try:
                opened[entry.name] = _open_regular(fd, entry.name)
            except OSError as error:
                refused[entry.name] = error.strerror or str(error)
    return DirectoryListing(inodes, opened, refused, changed_at)


def _open_regular(directory: int, name: str) -> int:
    """Check the file type through an O_PATH descriptor, then reopen that same file for reading."""
    with closing_fd(open_beneath_no_symlinks(directory, name, os.O_PATH | os.O_NOFOLLOW, same_mount=True)) as fd:
        if not stat.S_ISREG(os.fstat(fd).st_mode):
            raise OSError(0, "not a regular file")
        _check_file_system(fd)
        return os.open(f"/proc/self/fd/{fd}", os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)


def _check_file_system(fd: int) -> None:
    """Raises OSError for one that may hang."""
    facts = (ctypes.c_long * 32)()
    syscalls.check(syscalls.libc.fstatfs(fd, ctypes.byref(facts)))
    if facts[0] & 0xFFFF_FFFF not in FILE_SYSTEMS:
        raise OSError(0, f"unsupported file system (type {facts[0] & 0xFFFFFFFF:#x})")


class Opener:
    """Opens files in a background thread, which is replaced if it hangs."""

    def __init__(self) -> None:
        self.hung: dict[Hashable, float] = {}  # until when a path is left alone
        self._slow: dict[Hashable, float] = {}  # the same, of those that were slow once
        self._done: deque[tuple[Callable[[Any], None], Any]] = deque()
        self._jobs: queue.SimpleQueue[tuple[Hashable, Callable[[], Any], Callable[[Any], None]]] | None = None
        self._current: tuple[Hashable, float] | None = None

    def ask(self, path: Hashable, work: Callable[[], Any], then: Callable[[Any], None]) -> bool:
        """`then` gets the result, or the exception, at the next `finish`. False: this path is left alone."""
        if path in self.hung or self._slow.get(path, 0) > time.monotonic():
            return False
        if self._jobs is None:
            self._jobs = queue.SimpleQueue()
            threading.Thread(target=self._run, args=(self._jobs,), name="programs", daemon=True).start()
        self._jobs.put((path, work, then))
        return True

    def finish(self) -> None:
        """Hand out results, in the caller's thread."""
        now = time.monotonic()
        current = self._current
        if current is not None and now - current[1] > OPENED_WITHIN_S:
            if current[0] in self._slow:
                _log.warning("programs.path_hangs path=%s", current[0])
                self.hung[current[0]] = now + LEFT_ALONE_S
            else:
                self._slow[current[0]] = now + SLOW_AGAIN_S
            waiting, self._jobs, self._current = self._jobs, None, None
            while waiting is not None and not waiting.empty():
                self.ask(*waiting.get())
        self.hung = {path: until for path, until in self.hung.items() if until > now}
        self._slow = {path: until for path, until in self._slow.items() if until > now - LEFT_ALONE_S}
        while self._done:
            then, result = self._done.popleft()
            then(result)

    def _run(self, jobs: queue.SimpleQueue[Any]) -> None:
        while jobs is self._jobs:
            path, work, then = jobs.get()
            self._current = path, time.monotonic()
            try:
                result = work()
            except Exception as error:
                result = error
            if jobs is not self._jobs:  # this thread was replaced
                _close_all(result)
                return
            self._current = None
            self._done.append((then, result))


def _close_all(result: Any) -> None:
    if isinstance(result, OpenedDirectory):
        os.close(result.fd)
    elif isinstance(result, DirectoryListing):
        for fd in result.opened.values():
            os.close(fd)


# -- in the scan thread ------------------------------------------------------------------------------------------------


@dataclass
class PendingProcess:
    """A process whose directory is not found yet."""

    process: Process
    next_at: float = 0.0
    ticks: int = 0  # retry interval for an unreadable environment
    asked: bool = False


@dataclass(eq=False)
class File:
    """One file that is read at each tick."""

    fd: int
    inode: int
    entries: Entries
    ticks: int = 0
    lived: bool = False  # its writer has been seen


class Directory:
    """The metrics of one multiprocess directory."""

    def __init__(
        self,
        found: OpenedDirectory,
        process: Process,
        table: SeriesTable,
        fds: Descriptors,
        limits: Limits,
        trusted: frozenset[int],
    ) -> None:
        self.found = found
        self._fds = fds
        self.writers: dict[Process, str] = {process: found.inner_pid}
        self.files: dict[str, File] = {}
        self.done: dict[str, int] = {}  # inodes of files whose writers are dead
        self.refused: dict[str, int] = {}  # and of those that are no good
        self.listed_at = 0
        self.is_being_listed = False
        self.bytes = 0
        container = process.container
        members = container.labels_of_members if container is not None else {}
        lithos = container is not None and bool(container.lithos)
        job = f"{members['sandbox']}/{members['process']}" if lithos else members.get("container") or process.name
        self._labels = {"job": job, **members}
        self._program = (found.identity.uid, job)
        self._is_trusted = found.identity.uid in trusted and not lithos
        self._owners = (("user", found.identity.uid), ("directory", found.place))
        self._most = (limits.per_user, limits.per_directory)
        self._table = table
        self._merged = Merged(self._admitted)
        self._outlet = SeriesWriter()
        self._columns = NO_COLUMNS
        self._last: Floats = np.zeros(0)

    def _admitted(self, key: Key) -> Labels | None:
        """Return the labels under which a series is stored, or None if it is rejected."""
        refused, table = self._table.refused, self._table
        if key.sample.startswith(OUR_NAMES) and not self._is_trusted:
            refused["reserved name"] += 1
            return None
        ours = key.sample.startswith(("lithos_", "verwalter_"))  # their labels mean what ours do
        renamed = key.labels if ours else exported(key.labels, OUR_LABELS)
        labels = labels_of(key.sample, {**self._labels, **renamed})
        if not table.knows(labels):
            for owner, most in zip(self._owners, self._most, strict=True):
                if table.owned[owner] >= most:
                    refused[owner[0]] += 1
                    return None
        known = table.intern(labels, 1, self._owners)
        return None if known == REFUSED else table.labels([known])[0]  # one object for both

    def scan(self, tick: Tick, complain: Callable[[Directory, str, str], None]) -> None:
        """Read all files and add their aggregate to the tick."""
        living = set(self.writers.values())
        if self.done and any(_writer(name) in living for name in self.done):
            self._merged.forget_base()  # the PID was reused, and the new process continues the old file
            self.done = {}
            self.listed_at = 0
        self.bytes = 0
        for name, file in list(self.files.items()):
            writer = file.entries.kind.writer
            try:
                self._read(name, file, complain)
            except (Malformed, OSError) as error:
                complain(self, name, str(error))
                self.refused[name] = self._close(name, lost=True)
                continue
            file.ticks += 1
            if writer in living or not writer.isdigit():
                file.lived = True
            elif file.lived or file.ticks > UNKNOWN_WRITER_TICKS:  # a new process is known at its second tick only
                self.done[name] = self._close(name, lost=False)
        values, present = self._merged.total([file.entries for file in self.files.values()])
        if len(self._merged.labels) != len(self._columns.labels):
            self._columns = Columns(self._merged.labels, 1, self._owners)
            tick.table.meanings |= {n: m for n, m in self._merged.meanings.items() if n not in tick.table.meanings}
        known = min(len(self._last), len(values))
        before = self._last[:known]
        rounded = (values[:known] < before) & (values[:known] > before * (1 - FALLS_BY_ROUNDING))
        values[:known] = np.where(rounded, before, values[:known])
        self._last = values
        self._outlet.put(tick, self._columns, values, None if present.all() else present)

    def _read(self, name: str, file: File, complain: Callable[[Directory, str, str], None]) -> None:
        entries = file.entries
        data = os.pread(file.fd, max(entries.used, 4), 0)
        used = used_bytes(data)
        if used > len(data):
            data = os.pread(file.fd, used, 0)
        if len(data) < used:
            raise Malformed(f"{len(data)} bytes where {used} are in use")
        if used < entries.used:
            raise Malformed("it has become shorter")
        if used > entries.used:
            for problem in self._merged.learn(entries, data):
                complain(self, name, problem)
        self.bytes += used
        entries.gather(data)

    def _close(self, name: str, *, lost: bool) -> int:
        """Close a file, keeping its last values in the total. Returns its inode."""
        file = self.files.pop(name)
        self._merged.fold(file.entries, lost=lost)
        os.close(file.fd)
        self._fds.give_back()
        return file.inode

    def take_files(self, listed: DirectoryListing | Exception, complain: Callable[[Directory, str, str], None]) -> None:
        self.is_being_listed = False
        if isinstance(listed, Exception):
            complain(self, "", str(listed))
            return
        self.listed_at = listed.changed_at
        for name, file in list(self.files.items()):
            if listed.inodes.get(name) != file.inode:
                self._close(name, lost=True)
        for name, reason in listed.refused.items():
            complain(self, name, reason)
            self.refused[name] = listed.inodes[name]
        for name, fd in listed.opened.items():
            kind = kind_of(name)
            assert kind is not None
            if not self._fds.take():
                os.close(fd)
                continue
            self.files[name] = File(fd, listed.inodes[name], Entries(kind))

    def known_files(self) -> dict[str, int]:
        return {**self.done, **self.refused, **{name: file.inode for name, file in self.files.items()}}

    def close(self, tick: Tick) -> None:
        self._outlet.end(tick)
        for file in self.files.values():
            os.close(file.fd)
            self._fds.give_back()
        os.close(self.found.fd)


def _writer(name: str) -> str:
    kind = kind_of(name)
    return kind.writer if kind is not None else ""


@dataclass
class Defect:
    """A problem with a metrics file, shown in `/v1/status`."""

    pid: int
    path: str
    reason: str
    since: int
    logged_at: float = field(default=0.0, repr=False)
    _program: tuple[int, str] = field(default=(0, ""), repr=False)  # its user and `job`


class AppMetrics:
    """Tracks all processes that publish metrics. Not thread-safe."""

    def __init__(self, proc_root: Path, fds: Descriptors, limits: Limits) -> None:
        self.defects: dict[tuple[str, str], Defect] = {}
        self._root = os.fspath(proc_root)
        self._fds = fds
        self._limits = limits
        self._opener = Opener()
        self._waiting: dict[Process, PendingProcess] = {}
        self._directories: dict[tuple[int, int], Directory] = {}
        self._trusted = frozenset({0, *_user("verwalter")})

    def scan(self, tick: Tick, looked_at: list[Process], gone: list[Process]) -> None:
        """`looked_at`: processes that are in their second tick, or have executed another program."""
        for process in gone:
            self._waiting.pop(process, None)
        for process in (*gone, *looked_at):  # exec replaces the environment
            for directory in self._directories.values():
                directory.writers.pop(process, None)
        self._waiting |= {process: PendingProcess(process) for process in looked_at}
        self._opener.finish()
        now = time.monotonic()
        for waiting in self._waiting.values():
            if not waiting.asked and waiting.next_at <= now:
                self._look(waiting, tick)
        for place, directory in list(self._directories.items()):
            if not directory.writers:
                directory.close(tick)
                del self._directories[place]
                continue
            self._list(directory)
            directory.scan(tick, self._complain)

    def _look(self, waiting: PendingProcess, tick: Tick) -> None:
        process = waiting.process

        def then(result: OpenedDirectory | Exception | None) -> None:
            waiting.asked = False
            if self._waiting.get(process) is not waiting:  # it has died
                _close_all(result)
            elif result is None:
                del self._waiting[process]
            elif isinstance(result, OpenedDirectory):
                del self._waiting[process]
                self._add(result, process, tick)
            else:
                self._wait(waiting, result, tick)

        if len(self._opener.hung) < HUNG_MAX:
            waiting.asked = self._opener.ask(process.pid, lambda: find(self._root, process), then)

    def _wait(self, waiting: PendingProcess, error: Exception, tick: Tick) -> None:
        """Schedule a retry: with backoff for an unreadable environment, every tick for a new process's directory."""
        if isinstance(error, Unreadable):
            waiting.ticks = min(waiting.ticks * 2 or UNREADABLE_TICKS[0], UNREADABLE_TICKS[1])
            waiting.next_at = time.monotonic() + waiting.ticks * 2.0
        elif time.time() - waiting.process.started > YOUNG_S:
            waiting.next_at = time.monotonic() + LOOKED_FOR_EVERY_S

    def _add(self, found: OpenedDirectory, process: Process, tick: Tick) -> None:
        known = self._directories.get(found.place)
        if known is not None:
            known.writers[process] = found.inner_pid
            os.close(found.fd)
            return
        same_user = sum(one.found.identity.uid == found.identity.uid for one in self._directories.values())
        if same_user >= DIRECTORIES_MAX:
            os.close(found.fd)
            return
        self._directories[found.place] = Directory(found, process, tick.table, self._fds, self._limits, self._trusted)

    def _list(self, directory: Directory) -> None:
        """List it again when it has changed; a change in the very moment of the last listing may have been missed."""
        changed_at = os.fstat(directory.found.fd).st_mtime_ns
        fresh = time.time_ns() - changed_at < 5_000_000_000
        if directory.is_being_listed or (changed_at == directory.listed_at and not fresh):
            return
        user = directory.found.identity.uid
        in_use = sum(one.bytes for one in self._directories.values() if one.found.identity.uid == user)
        if in_use > BYTES_PER_USER_MAX:
            return
        fd, identity, known = directory.found.fd, directory.found.identity, directory.known_files()
        directory.is_being_listed = self._opener.ask(
            directory.found.place,
            lambda: list_files(fd, identity, known),
            lambda listed: directory.take_files(listed, self._complain) if directory.writers else _close_all(listed),
        )

    def _complain(self, directory: Directory, name: str, reason: str) -> None:
        """Record a defect, with rate-limited logging."""
        path = f"{directory.found.path.rstrip('/')}/{name}"
        defect = self.defects.get((path, reason))
        if defect is None:
            pid = next(iter(directory.writers)).pid if directory.writers else 0
            defect = Defect(pid, path, reason, int(time.time() * 1000), _program=directory._program)
            self.defects[path, reason] = defect
            if len(self.defects) > DEFECTS_MAX:
                self._evict_defect()
        if time.monotonic() - defect.logged_at > DEFECT_LOGGED_EVERY_S or not defect.logged_at:
            defect.logged_at = time.monotonic()
            _log.warning("programs.defect pid=%d path=%r reason=%r", defect.pid, path, reason)

    def _evict_defect(self) -> None:
        """Drop the oldest defect of the program that has the most, among those of the user that has the most."""
        programs = Counter(defect._program for defect in self.defects.values())
        users = Counter(uid for uid, _ in programs.elements())
        largest = max(programs, key=lambda program: (users[program[0]], programs[program]))
        del self.defects[next(key for key, defect in self.defects.items() if defect._program == largest)]


def _user(name: str) -> list[int]:
    try:
        return [pwd.getpwnam(name).pw_uid]
    except KeyError:
        return []
