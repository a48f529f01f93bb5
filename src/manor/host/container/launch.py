"""Launch a container plan through bubblewrap and manor-init.

    caller ── manor-init --before ── bwrap ── manor-init (PID 1) ── program

Options and environment variables are passed in memfds, so `ps` shows no secrets. bubblewrap resolves symlinks in a
mount point's path with the host visible, so mounts go to numbered directories in a tmpfs, and manor-init moves them
into place after the pivot. For a plan with `set_id`, `manor-init --before` takes the place of bubblewrap.

vagga's warm start imports this module, so it may import only cheap modules.

To find the remains of a bubblewrap that was killed early, the launcher looks for processes that still hold the
container's pipe.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # `signal` costs 4 ms
import errno
import fcntl
import os
import select

from manor.host.kernel.user_namespaces import write_maps

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from manor.host.container.plan import Plan, Source

BWRAP = "/usr/bin/bwrap"
INIT = os.path.join(os.path.dirname(__file__), "manor-init")
if not os.path.exists(INIT):  # a wheel has one for each architecture
    INIT = os.path.join(os.path.dirname(__file__), os.uname().machine, "manor-init")
INIT_INSIDE = "/dev/.manor-init"
WITH_INIT = (INIT_INSIDE, "--parent-of")  # before a command with `pid_1`: run it below a minimal init

START_TIMEOUT_S = 60.0
ABOVE_PROGRAM = 16  # manor-init's descriptors start this far above the program's highest
REPORT_BYTES_MAX = 4096


class LaunchFailed(Exception):
    """The program did not start. The message comes from bubblewrap, manor-init or the kernel."""

    def __init__(self, *args: object, subject: str | None = None, reason: str = "") -> None:
        super().__init__(*args)
        self.subject = subject  # the program, path or step that failed, if the report names one
        self.reason = reason


class Container:
    """A running container.

    Attributes:
        pid: our child that exits with the program's status: manor-init if we adopted it, else bubblewrap.
        pidfd: refers to manor-init, for signals.
        report: with a terminal, becomes readable whenever the program is suspended.
    """

    __slots__ = ("pid", "pidfd", "report")

    def __init__(self, pid: int, pidfd: int, report: int) -> None:
        self.pid = pid
        self.pidfd = pidfd
        self.report = report


class LaunchOptions:
    """Launch options that are not plain data, mostly open descriptors. All are optional.

    Attributes:
        passed: descriptor number inside -> ours. The program gets only these and stdio.
        groups: `tasks` files of the v1 cgroups to join, open for writing.
        born_in: the directory of the v2 cgroup to start in.
        network: a network namespace to join.
        line: the read end of a pipe; the container exits when the write end closes.
        life, control: see `--life` and `--control` in init.c.
        info: an empty file that receives the PID of manor-init; by default a memfd.
        ids: uid and gid maps of a new user namespace, entered before bubblewrap runs.
        joins: an existing user namespace, entered before bubblewrap runs.
        ignored: signals that the program starts out ignoring.
        adopts: the caller is a child subreaper, so bubblewrap need not stay to relay the exit status.
        allowed: called while the namespaces are being created; False cancels the start.
        users: an existing user namespace, entered after all mounts are made.
        copies: (pipe, log, second destination or None) for each output pipe that manor-init copies.
    """

    def __init__(
        self,
        *,
        passed: Mapping[int, int] = {},
        groups: Sequence[int] = (),
        born_in: int | None = None,
        network: int | None = None,
        line: int | None = None,
        life: int | None = None,
        control: int | None = None,
        info: int | None = None,
        ids: tuple[str, str] | None = None,
        joins: int | None = None,
        ignored: Sequence[int] = (),
        adopts: bool = True,
        allowed: Callable[[], bool] | None = None,
        users: int | None = None,
        copies: Sequence[tuple[int, int, int | None]] = (),
    ) -> None:
        self.passed = passed
        self.groups = groups
        self.born_in = born_in
        self.network = network
        self.line = line
        self.life = life
        self.control = control
        self.info = info
        self.ids = ids
        self.joins = joins
        self.ignored = ignored
        self.adopts = adopts
        self.allowed = allowed
        self.users = users
        self.copies = copies


def launch(plan: Plan, stdio: Sequence[int | None], around: LaunchOptions, init: str = INIT) -> Container:
    """Start a container and return once its program runs. The caller's descriptors stay open.

    Raises LaunchFailed, or OSError for a mount source that cannot be opened. Nothing is left running then.
    """
    descriptors = _Descriptors(max(around.passed, default=2) + ABOVE_PROGRAM)
    report, said = os.pipe()
    try:
        info = around.info if around.info is not None else descriptors.own(os.memfd_create("info"))
        inner = _init_arguments(plan, stdio, around, descriptors)
        if around.allowed is not None:
            inner += descriptors.leave()
        before = _host_arguments(plan, around, descriptors, info)
        if "set_id" in plan:
            outer = [init, "--before", *before, *_root_arguments(plan, inner)]
        else:
            options = [
                *_namespace_options(plan),
                "--info-fd", descriptors.through(info),
                *_mount_options(plan, descriptors, inner, init),
                "--chdir", "/",
            ]  # fmt: skip
            outer = [init, "--before", *before, "--"] if init else []  # AppArmor attaches manor's profile to it
            outer += [BWRAP, "--args", descriptors.words(options)]
        words = [*outer, "--", INIT_INSIDE, *inner, "--", *plan["argv"]]
        empty = descriptors.empty() if stdio[0] is None else stdio[0]
        outer_stdio = (empty, empty if stdio[1] is None else stdio[1], said)
        first = descriptors.spawn(words, {**dict(enumerate(outer_stdio)), **around.passed})
        os.close(said)
        said = -1
        if around.ids is not None:
            descriptors.map_stage(first, around.ids)
        if around.allowed is not None:
            descriptors.release_start(allowed=around.allowed())
        pid, pidfd = _wait(first, report, info, around)
        if plan.get("group") == "terminal":
            report, kept = -1, report
        else:
            kept = -1
        return Container(pid, pidfd, kept)
    finally:
        descriptors.close()
        for fd in (report, said):
            if fd >= 0:
                os.close(fd)


def open_source(source: Source) -> int:
    """Open a mount source with O_PATH. Raises ELOOP for a symlink below its base."""
    base, beneath = source
    fd = os.open(base, os.O_PATH | os.O_CLOEXEC)
    for part in beneath.split("/"):
        if part in ("", "."):
            continue
        try:
            if part == "..":
                raise OSError(errno.EXDEV, os.strerror(errno.EXDEV), f"{base}/{beneath}")
            inner = os.open(part, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=fd)
        except OSError as error:
            error.filename = f"{base}/{beneath}"
            raise
        finally:
            os.close(fd)
        fd = inner
        if os.fstat(fd).st_mode & 0o170000 == 0o120000:
            os.close(fd)
            raise OSError(errno.ELOOP, "there is a symbolic link in it", f"{base}/{beneath}")
    return fd


class _Descriptors:
    """Descriptors to pass to bubblewrap and manor-init, numbered above all of the program's own."""

    def __init__(self, first: int) -> None:
        self._next = first
        self._passed: dict[int, int] = {}
        self._owned: list[int] = []
        self._stage: tuple[int, int, int, int] = (-1, -1, -1, -1)
        self._leave = -1

    def own(self, fd: int) -> int:
        """Take ownership: `close` will close it."""
        self._owned.append(fd)
        return fd

    def number(self) -> str:
        """Reserve an unused descriptor number in the child."""
        self._next += 1
        return str(self._next)

    def through(self, fd: int) -> str:
        """Pass a descriptor to the child and return its number there."""
        number = self.number()
        self._passed[self._next] = fd
        return number

    def words(self, words: Iterable[str]) -> str:
        """Pass a memfd of NUL-terminated strings.

        Raises OSError for an embedded NUL, which could inject a bubblewrap option.
        """
        encoded = [os.fsencode(word) for word in words]
        if any(b"\0" in word for word in encoded):
            raise OSError(errno.EINVAL, "there is a zero byte in a path or a variable")
        return self.content(b"\0".join([*encoded, b""]))

    def content(self, content: bytes) -> str:
        """Pass a memfd with this content."""
        fd = self.own(os.memfd_create("content"))
        while content:
            content = content[os.write(fd, content) :]
        os.lseek(fd, 0, os.SEEK_SET)
        return self.through(fd)

    def empty(self) -> int:
        """An empty stream. Not /dev/null: the program could open that again, with the rights of its owner."""
        reading, writing = os.pipe()
        os.close(writing)
        return self.own(reading)

    def stage(self) -> list[str]:
        """Return the arguments that make manor-init create a user namespace and wait for its maps."""
        self._stage = _, says_ready, waits, _ = (*os.pipe(), *os.pipe())
        self._owned += self._stage
        return ["--stage", self.through(says_ready), self.through(waits)]

    def wait_for_stage(self) -> bool:
        """Wait until manor-init has entered its user namespace. False if it failed; the report then says why."""
        ready, says_ready, waits, _ = self._stage
        for fd in (says_ready, waits):
            self._owned.remove(fd)
            os.close(fd)
        return bool(os.read(ready, 1))

    def map_stage(self, pid: int, ids: tuple[str, str]) -> None:
        """Write the id maps of that user namespace and let manor-init continue."""
        if self.wait_for_stage():
            try:
                write_maps(pid, ids)
            except OSError as error:
                end(pid)
                raise LaunchFailed(f"cannot map ids: {error.filename or ''}: {error.strerror}") from None
            try:  # noqa: SIM105  # importing contextlib would delay every start
                os.write(self._stage[3], b"1")
            except BrokenPipeError:  # it was killed, which `_wait` reports
                pass

    def leave(self) -> list[str]:
        """Return the arguments that make manor-init wait for `release_start`."""
        waits, self._leave = map(self.own, os.pipe())
        return ["--leave", self.through(waits)]

    def release_start(self, *, allowed: bool) -> None:
        """Let the program start, or cancel the start."""
        if allowed:
            os.write(self._leave, b"1")
        else:
            self._owned.remove(self._leave)
            os.close(self._leave)

    def spawn(self, words: Sequence[str], targets: Mapping[int, int]) -> int:
        """Spawn a program with `targets` (number in the child -> ours) and all passed descriptors."""
        wanted = {**targets, **self._passed}
        # One whose own number is a target is first duplicated above all targets, so that it is not overwritten.
        above = max(wanted) + 1
        copies = {fd: fcntl.fcntl(fd, fcntl.F_DUPFD_CLOEXEC, above) for fd in wanted.keys() & wanted.values()}
        try:
            actions = [(os.POSIX_SPAWN_DUP2, copies.get(fd, fd), number) for number, fd in wanted.items()]
            # Block all signals: one from the terminal would kill bubblewrap and leave the program running.
            signals = _signal.valid_signals()
            return os.posix_spawn(words[0], words, {}, file_actions=actions, setsigmask=signals)  # type: ignore[arg-type]
        finally:
            for copy in copies.values():
                os.close(copy)

    def close(self) -> None:
        while self._owned:
            os.close(self._owned.pop())


def create_user_namespace(ids: tuple[str, str], init: str = INIT) -> int:
    """Create a user namespace with these uid and gid maps; return its descriptor. Raises LaunchFailed or OSError."""
    descriptors = _Descriptors(ABOVE_PROGRAM)
    try:
        messages = descriptors.own(os.memfd_create("messages"))
        holder = descriptors.spawn([init, "--before", *descriptors.stage(), "--"], {2: messages})
        try:
            if not descriptors.wait_for_stage():
                raise LaunchFailed(os.pread(messages, REPORT_BYTES_MAX, 0).decode(errors="replace").strip())
            write_maps(holder, ids)
            return os.open(f"/proc/{holder}/ns/user", os.O_RDONLY | os.O_CLOEXEC)
        finally:
            end(holder)
    finally:
        descriptors.close()


def _host_arguments(plan: Plan, around: LaunchOptions, descriptors: _Descriptors, info: int) -> list[str]:
    """Build the options of `manor-init --before` that enter cgroups and namespaces; empty if none is needed."""
    words: list[str] = []
    for fd in around.groups:
        words += ["--group", descriptors.through(fd)]
    if around.born_in is not None:
        words += ["--born-in", descriptors.through(around.born_in)]
    if around.born_in is not None or "set_id" in plan:
        words += ["--pid", descriptors.through(info)]
    if around.ids is not None:
        words += descriptors.stage()
    if around.joins is not None:
        words += ["--join", descriptors.through(around.joins)]
    if around.network is not None:
        words += ["--network", descriptors.through(around.network)]
    for place, options, sources in plan.get("overlays", ()):
        numbers = [descriptors.number() for _ in sources]
        for number, (base, beneath) in zip(numbers, sources, strict=True):
            words += ["--directory", number, base, beneath or "."]
        words += ["--overlay", place, options.format(*(f"/proc/self/fd/{number}" for number in numbers))]
    return words


def _root_arguments(plan: Plan, inner: list[str]) -> list[str]:
    """Make the mounts, add to `inner`, and return the options with which `manor-init --before` enters the root."""
    from manor.host.container.direct_mounts import mount_directly

    root, moves = mount_directly(plan["mounts"])
    inner += [*moves, "--set-id", f"{plan['set_id']:x}"]
    return ["--root", root, *(["--hostname", plan["hostname"]] if "hostname" in plan else [])]


def _namespace_options(plan: Plan) -> list[str]:
    # manor-init gets all capabilities, and drops those that the plan does not name before it starts anything.
    options = ["--unshare-pid", "--unshare-ipc", "--as-pid-1", "--cap-add", "ALL"]
    kinds = {"network": "--unshare-net", "uts": "--unshare-uts", "cgroup": "--unshare-cgroup"}
    options += [kinds[kind] for kind in plan.get("namespaces", ())]
    options += ["--hostname", plan["hostname"]] if "hostname" in plan else []
    return options


def _mount_options(plan: Plan, descriptors: _Descriptors, inner: list[str], init: str) -> list[str]:
    """Build bubblewrap's mount options, and append the matching `--move` arguments to `inner`."""
    kind, source, _, _, _ = plan["mounts"][0]
    options = _bind(kind, source, "/", descriptors)
    stage = "/proc" if plan.get("system") else "/dev"  # a tmpfs that bubblewrap can make mount points in
    if plan.get("system"):
        options += ["--tmpfs", "/proc"]
    else:
        options += ["--proc", "/proc", "--dev", "/dev"]
    staged: dict[str, str] = {"/proc": "/proc", "/dev": "/dev"}
    for number, (kind, source, place, mode, size) in enumerate(plan["mounts"][1:]):
        above = max((p for p in staged if place == p or place.startswith(p + "/")), key=len, default="")
        at = staged[above] + place[len(above) :] if above else f"{stage}/{number}"
        if kind == "directory":
            options += ["--perms", f"{mode:04o}", "--dir", at]
        elif kind == "link":
            options += ["--symlink", str(source), at]
        elif kind == "file":
            options += ["--perms", f"{mode:04o}", "--file", descriptors.content(str(source).encode()), at]
        else:
            tmpfs = ["--size", str(size), "--perms", f"{mode:04o}", "--tmpfs", at]
            options += tmpfs if kind == "tmpfs" else _bind(kind, source, at, descriptors)
            if not above:
                inner += ["--move", at, place]
                staged[place] = at
    if init and not any(mount[0] == "device" and mount[2] == "/dev" for mount in plan["mounts"]):
        fd = descriptors.own(os.open(init, os.O_PATH | os.O_CLOEXEC))
        options += ["--ro-bind-fd", descriptors.through(fd), INIT_INSIDE]
    return options


def _bind(kind: str, source: object, place: str, descriptors: _Descriptors) -> list[str]:
    assert isinstance(source, tuple)
    if kind == "device":  # bubblewrap takes these by name only; they are the launcher's own
        return ["--dev-bind", os.path.join(*source) if source[1] else source[0], place]
    fd = descriptors.own(open_source(source))
    return ["--ro-bind-fd" if kind == "read-only" else "--bind-fd", descriptors.through(fd), place]


def _init_arguments(
    plan: Plan, stdio: Sequence[int | None], around: LaunchOptions, descriptors: _Descriptors
) -> list[str]:
    """Build manor-init's arguments, except for `--move`."""
    stderr = stdio[2] if stdio[2] is not None else descriptors.empty()
    words = ["--stderr", descriptors.through(stderr), "--environment", descriptors.words(plan.get("environment", ()))]
    for option, fd in (("--line", around.line), ("--life", around.life), ("--control", around.control)):
        if fd is not None:
            words += [option, descriptors.through(fd)]
    if around.users is not None:
        words += ["--users", descriptors.through(around.users)]
    for pipe, log, tee in around.copies:
        words += ["--copy", descriptors.through(pipe), descriptors.through(log)]
        words += [] if tee is None else ["--tee", descriptors.through(tee)]
    for number in around.passed:
        if number > 2:
            words += ["--keep", str(number)]
    for number in around.ignored:
        words += ["--ignore", str(number)]
    for number in plan.get("closed", ()):
        words += ["--closed", str(number)]
    for name in plan.get("pid_variables", ()):
        words += ["--pid-env", name]
    for path in plan.get("filters", ()):
        words += ["--filter", descriptors.through(descriptors.own(os.open(path, os.O_RDONLY | os.O_CLOEXEC)))]
    for path, value in plan.get("sysctls", ()):
        words += ["--sysctl", path, value]
    for limit in plan.get("limits", ()):
        words += ["--limit", ":".join(map(str, limit))]
    if (user := plan.get("user")) is not None:
        words += ["--user", ":".join(map(str, user))]
    if (ids := plan.get("ids")) is not None:
        words += ["--ids", *ids]
    if (restart_s := plan.get("restart_s")) is not None:
        words += ["--restart", str(restart_s)]
    if "exec_root" in plan:
        words += ["--exec-root", f"{plan['exec_root']:x}"]
    words += ["--capabilities", f"{plan.get('capabilities', 0):x}", "--umask", f"{plan.get('umask', 0o022):o}"]
    words += ["--directory", plan.get("directory", "/")]
    words += {"own": [], "caller": ["--same-group"], "terminal": ["--terminal"]}[plan.get("group", "own")]
    words += ["--pid-1"] * bool(plan.get("pid_1"))
    return words + ["--system"] * bool(plan.get("system")) + ["--wait-all"] * bool(plan.get("wait_all"))


def _wait(first: int, report: int, info: int, around: LaunchOptions) -> tuple[int, int]:
    """Wait until the program runs. Return the PID and pidfd of the process that exits with its status."""
    text = _read_report(report, first, info)
    init, born = parse_pids(os.pread(info, REPORT_BYTES_MAX, 0))
    launchers = [first] if born is None else [first, born]
    if text.endswith(b"\0") and init is not None:
        if born is not None:
            os.waitpid(first, 0)
        if born == init:  # started without bubblewrap, so it is our child already
            return init, os.pidfd_open(init)
        return _take_over(init, launchers[-1]) if around.adopts else (first, _open_pidfd(init, first))
    for pid in (*launchers, *([init] if init is not None else [])):
        end(pid)
    if around.line is not None:
        end_holders(around.line)
    raise _parse_failure(text)


def _parse_failure(report: bytes) -> LaunchFailed:
    """manor-init and bubblewrap report lines of `SUBJECT: REASON`. The first is the cause."""
    lines = report.strip(b"\0\n").decode(errors="replace").removeprefix("bwrap: ").split("\n")
    subject, _, reason = lines[0].rpartition(": ")
    return LaunchFailed("; ".join(lines) or "it was killed while it started", subject=subject or None, reason=reason)


def _take_over(init: int, bubblewrap: int) -> tuple[int, int]:
    """Kill the now idle bubblewrap, which makes manor-init our child.

    bubblewrap is suspended first, so that it cannot reap an init that is just exiting. If it already has, it exits with
    the same status and is returned instead.
    """
    os.kill(bubblewrap, _signal.SIGSTOP)
    os.waitid(os.P_PID, bubblewrap, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
    try:
        pidfd = os.pidfd_open(init)
    except ProcessLookupError:
        os.kill(bubblewrap, _signal.SIGCONT)
        return bubblewrap, os.pidfd_open(bubblewrap)
    end(bubblewrap)
    return init, pidfd


def _open_pidfd(init: int, bubblewrap: int) -> int:
    try:
        return os.pidfd_open(init)
    except ProcessLookupError:  # it has exited, and bubblewrap will exit with its status
        return os.pidfd_open(bubblewrap)


def end_holders(line: int) -> None:
    """Kill every other process that holds this pipe. The child of a killed bubblewrap would otherwise wait for ever."""
    name = os.readlink(f"/proc/self/fd/{line}")
    for pid in os.listdir("/proc"):
        if pid.isdigit() and int(pid) != os.getpid():
            try:
                if any(os.readlink(f"/proc/{pid}/fd/{fd}") == name for fd in os.listdir(f"/proc/{pid}/fd")):
                    os.kill(int(pid), _signal.SIGKILL)
            except OSError:  # it has ended, or is not ours
                continue


def _read_report(report: int, first: int, info: int) -> bytes:
    """Read the report pipe until the success byte, end of file or the timeout.

    A bubblewrap that is killed early leaves a child that holds the pipe open, so bubblewrap is watched too. It is our
    first child, or the process that this child cloned for `--born-in` or `--root`.
    """
    text, watched = b"", [os.pidfd_open(first)]
    try:
        while not text.endswith(b"\0") and len(text) < REPORT_BYTES_MAX:
            poll = select.poll()
            for fd in (*watched[-1:], report):  # in this order, so that an exit is seen with its last message
                poll.register(fd, select.POLLIN)
            ready = [fd for fd, _ in poll.poll(START_TIMEOUT_S * 1000)]
            if not ready:
                return text + b"it did not start within 60 s"
            if report in ready:
                block = os.read(report, REPORT_BYTES_MAX)
                if not block:
                    break
                text += block
            elif len(watched) == 1 and (born := parse_pids(os.pread(info, REPORT_BYTES_MAX, 0))[1]) is not None:
                watched.append(os.pidfd_open(born))
            else:
                break
    finally:
        for fd in watched:
            os.close(fd)
    return text


def parse_pids(text: bytes) -> tuple[int | None, int | None]:
    """Parse an `info` file into the PID of manor-init and, with `--born-in`, that of bubblewrap."""
    born, _brace, document = text.partition(b"{")
    _, found, after = document.partition(b'"child-pid":')
    digits = after.replace(b"}", b",").partition(b",")[0].strip()
    return (int(digits) if found and digits else None), (int(born) if born.strip() else None)


def send_signal(pidfd: int, number: int) -> None:
    """Signal the program through manor-init. Raises ProcessLookupError if it has exited.

    Signal N is sent as real-time signal 64 - N, which the kernel never merges with one from inside the container.
    """
    _signal.pidfd_send_signal(pidfd, number if number == _signal.SIGKILL else 64 - number)


def end(pid: int) -> None:
    """Kill and reap a child. Does nothing if the PID is no longer our child, because PIDs are reused."""
    try:
        os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        os.kill(pid, _signal.SIGKILL)
        os.waitpid(pid, 0)
    except ChildProcessError:
        pass
