"""Run a command from its launch plan and wait for it. Keep this module's imports minimal.

All signals are blocked and received synchronously. Those from the terminal have already reached the command; the others
are forwarded to the container's init. If vagga dies, a pipe (`line`) closes and init kills the container.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # `signal` costs 4 ms
import fcntl
import marshal
import os
import sys

if __name__ == "__main__":  # started by `exec_runner`, without any path but Python's own
    sys.path.insert(0, os.path.abspath(__file__).rpartition("/manor/vagga/")[0])

from manor.host.container.launch import Container, LaunchFailed, LaunchOptions, end_holders, launch, open_source

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from typing import TypedDict

    from manor.host.container.plan import Plan, Source
    from manor.host.container.terminal import SharedTerminal

    class CommandPlan(TypedDict):
        """Everything needed to run one command, as plain data that `marshal` can store."""

        name: str
        container: Plan  # without what depends on the caller: environment, closed streams, shared terminal
        ids: tuple[str, str]  # maps in the kernel's form
        takes_words: bool  # command-line arguments are appended
        directory: str | None  # None: the caller's directory, below /work
        weakest: Mapping[str, str]  # default environment variables
        fixed: Mapping[str, str]  # variables from the configuration
        patterns: Sequence[str]  # the caller's variables to pass on; they override `fixed`
        removed: Sequence[str]  # names to drop from `fixed` and `patterns`
        given: Mapping[str, str]  # variables with the highest precedence
        socket: int | None  # listening, passed as descriptor 3
        in_use: Sequence[str]  # files to be locked, shared, while it runs
        views: Sequence[Source]  # temporary upper directories of overlays, with VIEW in their names


VIEW = "\x01"  # a placeholder in a plan's paths, replaced by a random token for each run
PROXIES = ("http_proxy", "https_proxy", "ftp_proxy", "all_proxy", "no_proxy")
_BY_KERNEL = 0x80  # SI_KERNEL: a terminal's signals, which reach all of its foreground group
_STOPS = (_signal.SIGTSTP, _signal.SIGTTIN, _signal.SIGTTOU)
_ENDS = (_signal.SIGINT, _signal.SIGQUIT, _signal.SIGTERM, _signal.SIGHUP)
# Python ignores these two at startup, so the caller's disposition is unknown.
_UNKNOWN = (_signal.SIGPIPE, _signal.SIGXFSZ)


def run_all(
    plans: Sequence[CommandPlan], words: Sequence[str], inner: str, holds: Callable[[], bool] = lambda: True
) -> int:
    """Run plans in order until one fails. `words` are arguments for the last, and `holds` is as in `run`.

    Raises LaunchFailed or OSError only if nothing has run yet.
    """
    status = 0
    for number, plan in enumerate(plans, start=1):
        try:
            status = run(plan, words if number == len(plans) else (), inner, holds if number == 1 else lambda: True)
        except (LaunchFailed, OSError) as error:
            if number == 1:
                raise
            print(f"vagga: {explain_launch_error(error, [plan])}", file=sys.stderr)
            status = 124
        if status != 0:
            break
    return propagate_sigint(status)


def exec_runner(plans: Sequence[CommandPlan], words: Sequence[str], inner: str) -> None:
    """Replace this process by a small one that runs the plans. Their descriptors must be inheritable."""
    held = [lock_in_use(path) for plan in plans for path in plan["in_use"]]  # keep the images across exec
    for fd in held:
        os.set_inheritable(fd, True)
    fd = os.memfd_create("plans", 0)
    with open(fd, "wb", closefd=False) as file:
        marshal.dump((list(plans), list(words), inner, held), file)
    os.lseek(fd, 0, os.SEEK_SET)
    sys.stdout.flush()
    sys.stderr.flush()
    _signal.pthread_sigmask(_signal.SIG_BLOCK, _ENDS)  # handled by `run`; Python would print a traceback
    os.execv(sys.executable, [sys.executable, "-I", "-S", __file__, str(fd)])


def run(plan: CommandPlan, words: Sequence[str], inner: str, holds: Callable[[], bool] = lambda: True) -> int:
    """Run a command and return its exit status, or 128 + N after signal N. Raises LaunchFailed or OSError.

    Args:
        words: command-line arguments.
        inner: the caller's directory relative to the project.
        holds: checks that a cached plan is still valid; called while the kernel creates the container.
    """
    closed = hold_streams()
    ignored = ignored_signals()
    _signal.signal(_signal.SIGCHLD, _signal.SIG_DFL)  # if ignored, exit statuses would be lost
    _signal.pthread_sigmask(_signal.SIG_BLOCK, _signal.valid_signals())
    if ended_by := _pending_termination(ignored):
        return 128 + ended_by
    held = [lock_in_use(path) for path in plan["in_use"]]
    container = prepared(plan, words, inner, closed)
    terminal = _shared_terminal()
    if terminal is not None:
        container["group"] = "terminal"
    views = make_views(plan, container)
    reading, line = os.pipe()
    passed = {} if plan["socket"] is None else {3: plan["socket"]}
    around = LaunchOptions(passed=passed, line=reading, ids=plan["ids"], ignored=ignored, adopts=False)
    around.allowed = lambda: holds() and not _pending_termination(ignored)
    try:
        started = launch(container, [None if fd in closed else fd for fd in (0, 1, 2)], around)
        os.close(reading)
        status = _wait(started, terminal)
        end_holders(line) if status > 255 else None
        if status in (126, 127) and (cause := _diagnose(container)):  # a shell could not execute something
            print(f"vagga: {cause}", file=sys.stderr, flush=True)
    except LaunchFailed as error:
        if ended_by := _pending_termination(ignored):
            return 128 + ended_by
        if error.subject == container["argv"][0] and (cause := _diagnose(container)):
            raise LaunchFailed(cause) from None
        raise
    finally:
        if terminal is not None:
            terminal.give_back()
        os.close(line)
        for path, fd in views:
            remove_view(path, fd)
        for fd in held:
            os.close(fd)
    return int(status & 255)


def prepared(plan: CommandPlan, words: Sequence[str], inner: str, closed: Sequence[int]) -> Plan:
    """Complete the container's plan with the caller's arguments, environment, directory and umask."""
    directory = plan["directory"] or os.path.join("/work", inner).rstrip("/")
    variables = environment(plan, os.environ)
    variables.setdefault("PWD", directory)
    umask = os.umask(0o022)
    os.umask(umask)
    container = plan["container"].copy()
    container["argv"] = [*container["argv"], *(words if plan["takes_words"] else ())]
    container["environment"] = [f"{name}={value}" for name, value in variables.items()]
    container["directory"] = directory
    container["umask"] = umask
    container["closed"] = closed
    return container


def environment(plan: CommandPlan, caller: Mapping[str, str]) -> dict[str, str]:
    """Merge the command's environment variables by precedence."""
    overridden = {*plan["fixed"], *plan["given"]}  # a proxy set in one spelling must not survive in the other
    proxies = {name: value for name, value in proxy_variables(caller).items() if name.swapcase() not in overridden}
    variables = {**plan["weakest"], **proxies, **({"TERM": caller["TERM"]} if caller.get("TERM") else {})}
    configured = dict(plan["fixed"])
    for pattern in plan["patterns"]:
        configured.update({name: value for name, value in caller.items() if matches(name, pattern)})
    for name in plan["removed"]:
        configured.pop(name, None)
    return {**variables, **configured, **plan["given"]}


def proxy_variables(caller: Mapping[str, str]) -> dict[str, str]:
    """Return the caller's proxy settings in both lower and upper case, since tools disagree on which they read."""
    found = {}
    for name in PROXIES:
        if value := caller.get(name) or caller.get(name.upper()):
            needs_scheme = name != "no_proxy" and ":" in value and "://" not in value  # apt and npm reject HOST:PORT
            found[name] = f"http://{value}" if needs_scheme else value
    if found.get("all_proxy", "").startswith("http"):  # apt and npm do not read it
        found = {"http_proxy": found["all_proxy"], "https_proxy": found["all_proxy"], **found}
    return {**found, **{name.upper(): value for name, value in found.items()}}


def matches(name: str, pattern: str) -> bool:
    """Match a pattern in which `*` is the only wildcard."""
    first, *rest = pattern.split("*")
    if not rest:
        return name == pattern
    if not name.startswith(first) or not name.endswith(rest[-1]) or len(name) < len(first) + len(rest[-1]):
        return False
    at, end = len(first), len(name) - len(rest[-1])
    for part in rest[:-1]:
        found = name.find(part, at, end)
        if found < 0:
            return False
        at = found + len(part)
    return True


def hold_streams() -> list[int]:
    """Open /dev/null on closed standard descriptors so that nothing else gets them, and return their numbers."""
    closed = []
    for fd in (0, 1, 2):
        try:
            os.fstat(fd)
        except OSError:
            os.open("/dev/null", os.O_RDWR)
            closed.append(fd)
    return closed


def ignored_signals() -> list[int]:
    """List the signals that the caller ignores, as under `nohup`. The command inherits that."""
    numbers = _signal.valid_signals() - {*_UNKNOWN, _signal.SIGCHLD}
    return [int(number) for number in numbers if _signal.getsignal(number) == _signal.SIG_IGN]


def lock_in_use(path: str) -> int:
    """Take a shared lock against garbage collection and record the use. FileNotFoundError if it is too late."""
    fd = os.open(path, os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW)
    fcntl.flock(fd, fcntl.LOCK_SH)
    os.utime(path)  # by name, to fail if it was removed while we waited
    return fd


def make_views(plan: CommandPlan, container: Plan) -> list[tuple[str, int]]:
    """Create and lock the temporary upper directories of a command's overlays."""
    token = os.urandom(6).hex()
    container["overlays"] = [
        (place, options, [(base, beneath.replace(VIEW, token)) for base, beneath in sources])
        for place, options, sources in container["overlays"]
    ]
    return [_make_view(base, beneath.replace(VIEW, token)) for base, beneath in plan["views"]]


def _make_view(base: str, beneath: str) -> tuple[str, int]:
    parent = open_source((base, os.path.dirname(beneath)))
    try:
        os.mkdir(os.path.basename(beneath), 0o700, dir_fd=parent)
    finally:
        os.close(parent)
    view = open_source((base, beneath))
    try:
        fd = os.open("last_use", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600, dir_fd=view)
        fcntl.flock(fd, fcntl.LOCK_EX)
        os.mkdir("diff", 0o755, dir_fd=view)
        os.chmod("diff", 0o755, dir_fd=view)  # becomes the mode of `/`, so the umask must not apply
        os.mkdir("work", 0o700, dir_fd=view)
    finally:
        os.close(view)
    return f"{base}/{beneath}", fd


def remove_view(path: str, fd: int) -> None:
    """Remove an upper directory. Files of subordinate ids stay until the next build or `_clean`."""
    from manor.host.kernel.files import remove_tree

    try:
        remove_tree(path)
    except OSError:
        pass
    os.close(fd)


def propagate_sigint(status: int) -> int:
    """Die from SIGINT if the command did, so that the calling shell stops its loop or script."""
    if status == 128 + _signal.SIGINT:
        _signal.signal(_signal.SIGINT, _signal.SIG_DFL)
        os.kill(os.getpid(), _signal.SIGINT)
        _signal.pthread_sigmask(_signal.SIG_UNBLOCK, {_signal.SIGINT})
    return status


def unblock_signals() -> None:
    """Unblock the signals that `run` blocked."""
    _signal.pthread_sigmask(_signal.SIG_UNBLOCK, _signal.valid_signals())


def explain_launch_error(error: Exception, plans: Sequence[CommandPlan]) -> str:
    """Say in one line why a command did not start, and how to fix it."""
    if isinstance(error, OSError):
        return f"{error.filename or 'the container'}: {error.strerror}; it is needed to start the command"
    subject, reason = (error.subject or "", error.reason) if isinstance(error, LaunchFailed) else ("", "")
    for plan in plans:
        if subject in plan["container"]["argv"][:1]:
            if cause := _diagnose(prepared(plan, (), "", ())):
                return cause
            path = {**plan["weakest"], **plan["fixed"], **plan["given"]}["PATH"]
            searched = "" if "/" in subject else f", searched in PATH={path}"
            return f"the program `{subject}` cannot be started: {reason}{searched}; install it in the image"
    if subject.startswith("/"):
        return f"`{subject}` cannot be used in the container: {reason}; create it, or change `work-dir` or `volumes`"
    return f"the container cannot be started: {error}"


def _diagnose(container: Plan) -> str | None:
    from manor.vagga.warm_start.exec_errors import diagnose

    return diagnose(container)


def _pending_termination(ignored: Sequence[int]) -> int:
    """Return the number of a pending termination signal, or 0."""
    return next((int(number) for number in _signal.sigpending() if number in _ENDS and number not in ignored), 0)


def _shared_terminal() -> SharedTerminal | None:
    if not os.isatty(0):
        return None
    from manor.host.container import terminal

    return terminal.SharedTerminal() if terminal.is_ours() else None


def _wait(started: Container, terminal: SharedTerminal | None) -> int:
    """Forward signals until the command exits. Adds 256 to the status if bubblewrap itself was killed."""
    if terminal is not None:  # get SIGIO when the command is suspended
        fcntl.fcntl(started.report, fcntl.F_SETOWN, os.getpid())
        fcntl.fcntl(started.report, fcntl.F_SETFL, os.O_ASYNC if hasattr(os, "O_ASYNC") else fcntl.FASYNC)
    ends_asked = 0
    while True:
        ended, status = os.waitpid(started.pid, os.WNOHANG)
        if ended:
            return 256 + 128 + (status & 0x7F) if status & 0x7F else status >> 8
        info = _signal.sigwaitinfo(_signal.valid_signals())
        number = info.si_signo
        if number == _signal.SIGCHLD:
            continue
        if number == _signal.SIGIO and terminal is not None:
            terminal.follow(started)
        elif number in _STOPS:
            if info.si_code != _BY_KERNEL:
                _send(started, _signal.SIGTSTP)
            if terminal is None:  # otherwise init reports the suspension
                os.kill(os.getpid(), _signal.SIGSTOP)
                _send(started, _signal.SIGCONT)
        elif info.si_code != _BY_KERNEL:
            ends_asked += number == _signal.SIGTERM
            _send(started, _signal.SIGKILL if ends_asked > 1 else number)


def _send(started: Container, number: int) -> None:
    try:
        _signal.pidfd_send_signal(started.pidfd, number)
    except ProcessLookupError:
        pass


def _main(fd: int) -> int:
    with open(fd, "rb") as file:
        plans, words, inner, held = marshal.load(file)
    for inherited in held:
        os.set_inheritable(inherited, False)
    try:
        return run_all(plans, words, inner)
    except (LaunchFailed, OSError) as error:
        print(f"vagga: {explain_launch_error(error, plans)}", file=sys.stderr)
        return 124


if __name__ == "__main__":
    sys.exit(_main(int(sys.argv[1])))
