"""Rootless execution: run a function in a forked process that is root in its own user and mount namespace.

There it can mount overlays, write files with any of the container's ids and start the image's programs. The process
dies with vagga, and its mounts with it. It calls back to its parent for work that needs the user's own credentials.

Commands need no such process: `manor-init --before` creates the same namespaces and executes bubblewrap. That avoids
bubblewrap's own user namespace handshake, which leaves a process waiting if it is killed early.
"""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import sys
import traceback
from collections.abc import Callable
from typing import Any, Final

import msgspec

from manor.config.errors import ManorError
from manor.host.kernel import mounts, namespaces, process
from manor.host.kernel.user_namespaces import write_maps
from manor.vagga.errors import PreparationError, WorkerFailed, describe_os_error
from manor.vagga.id_ranges import Maps

MESSAGE_BYTES_MAX: Final = 1 << 17  # of one read
DEFECT: Final = 120
_ENDING_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)

CallParent = Callable[[Any], Any]


class _Message(msgspec.Struct, omit_defaults=True):
    """A request to the parent, its response, or the child's result."""

    value: Any = None
    failure: str | None = None
    exit_status: int = 121
    is_question: bool = False


_MESSAGES: Final = msgspec.json.Decoder(_Message)


def run_in_user_namespace(
    maps: Maps, work: Callable[[CallParent], Any], answer: CallParent = lambda question: None
) -> Any:
    """Call `work` in a new user namespace, and return its result (plain data) or raise its error.

    `work` is given a function that calls `answer` in this process.
    """
    sys.stdout.flush()
    sys.stderr.flush()
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)
    caller = os.getpid()

    def perform() -> int:
        ours.close()
        return _perform(theirs, caller, work)

    child = start_child(perform)
    theirs.close()
    try:
        first = _receive(ours)
        if first is not None and first.failure is None:
            try:
                write_maps(child, maps.texts)
            except (FileNotFoundError, PermissionError) as error:
                raise PreparationError(f"`{error.filename}` cannot be run; install the package `uidmap`") from error
            except OSError as error:
                raise PreparationError(f"cannot map ids: {describe_os_error(error)}") from error
            _send(ours, _Message())
            while (first := _receive(ours)) is not None and first.is_question:
                _send(ours, _outcome(lambda question=first.value: answer(question)))  # type: ignore[misc]
        if first is None:
            raise PreparationError("a process that worked on the image was killed")
        if first.failure is not None:
            raise WorkerFailed(first.failure, first.exit_status)
        return first.value
    finally:
        ours.close()
        with contextlib.suppress(ProcessLookupError):
            os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)


def start_child(work: Callable[[], int]) -> int:
    """Run `work` in a forked child, and return its pid.

    Signals wait meanwhile, because Python discards what a handler raises during the callbacks of a fork.
    """
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, _ENDING_SIGNALS)

    def unblock_and_work() -> int:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        return work()

    try:
        if (child := os.fork()) == 0:
            in_child(unblock_and_work)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    return child


def in_child(work: Callable[[], int]) -> None:
    """Run `work` in a forked child and exit with its status. Never returns."""
    status = DEFECT
    try:
        for number in _ENDING_SIGNALS:
            signal.signal(number, signal.SIG_DFL)
        status = work()
    except BaseException:
        traceback.print_exc()
    finally:
        with contextlib.suppress(Exception):
            sys.stdout.flush()
            sys.stderr.flush()
        os._exit(status)


def _perform(line: socket.socket, caller: int, work: Callable[[CallParent], Any]) -> int:
    try:
        namespaces.unshare(namespaces.NEWUSER | namespaces.NEWNS)
        mounts.make_slave("/")  # Ubuntu's AppArmor policy can allow the namespace and deny all capabilities in it
    except OSError as error:
        _send(line, _Message(failure=why_no_namespaces(error)))
        return 0
    _send(line, _Message())
    if _receive(line) is None:
        return 0
    with contextlib.suppress(PermissionError):  # denied when only one group is mapped
        os.setgroups([])
    os.setresgid(0, 0, 0)
    os.setresuid(0, 0, 0)
    process.set_parent_death_signal(signal.SIGKILL)  # after setresuid, which resets it
    if os.getppid() != caller:
        return 0
    os.umask(0o022)

    def ask(question: Any) -> Any:
        _send(line, _Message(value=question, is_question=True))
        answer = _receive(line)
        if answer is None:
            raise PreparationError("the parent vagga process has exited")
        if answer.failure is not None:
            raise WorkerFailed(answer.failure, answer.exit_status)
        return answer.value

    _send(line, _outcome(lambda: work(ask)))
    return 0


def _outcome(work: Callable[[], Any]) -> _Message:
    try:
        return _Message(value=work())
    except ManorError as error:
        return _Message(failure=str(error)[: MESSAGE_BYTES_MAX // 8], exit_status=error.exit_status)
    except OSError as error:
        return _Message(failure=describe_os_error(error))
    except Exception as error:
        if os.environ.get("MANOR_LOG") in ("debug", "trace"):
            traceback.print_exc()
        return _Message(
            failure=f"defect: {type(error).__name__}: {error}; MANOR_LOG=debug shows where", exit_status=DEFECT
        )


def _send(line: socket.socket, message: _Message) -> None:
    with contextlib.suppress(BrokenPipeError):  # the other process has ended, which `_receive` reports
        line.sendall(msgspec.json.encode(message) + b"\n")


def _receive(line: socket.socket) -> _Message | None:
    """Receive a message; None if the other process has exited. The two take turns, so no other can follow it."""
    text = bytearray()
    with contextlib.suppress(ConnectionError):
        while part := line.recv(MESSAGE_BYTES_MAX):
            text += part
            if part.endswith(b"\n"):
                return _MESSAGES.decode(text)
    return None


def why_no_namespaces(error: OSError) -> str:
    """Name the sysctl or AppArmor policy that forbids user namespaces, and the remedy."""
    switches = {
        "kernel.unprivileged_userns_clone": ("/proc/sys/kernel/unprivileged_userns_clone", "0", "1"),
        "user.max_user_namespaces": ("/proc/sys/user/max_user_namespaces", "0", "15000"),
    }
    for name, (path, forbidding, right) in switches.items():
        with contextlib.suppress(OSError), open(path) as file:
            if file.read().strip() == forbidding:
                return f"user namespaces are forbidden by {name}={forbidding}; as root: sysctl -w {name}={right}"
    with contextlib.suppress(OSError), open("/proc/sys/kernel/apparmor_restrict_unprivileged_userns") as file:
        if file.read().strip() == "1":
            return (
                "AppArmor restricts user namespaces (kernel.apparmor_restrict_unprivileged_userns=1); allow vagga with"
                " `manor package --apparmor-profile | sudo tee /etc/apparmor.d/manor"
                " && sudo apparmor_parser -r /etc/apparmor.d/manor`"
            )
    return f"user namespaces cannot be created: {error.strerror}; the host or an outer container forbids them"
