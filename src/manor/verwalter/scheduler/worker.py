"""The sandboxed scheduler process: `python -s -P -m manor.verwalter.scheduler.worker FD`.

It receives the scheduler's files, drops privileges, loads them once, and forks for each run: no state leaks between
runs, and a run over its time or memory limit is killed from outside. A run writes its result to a memfd, so a kill
leaves no partial message. A new request preempts the current run. Each gets one response, in order.

A message is a four-byte length followed by JSON.
"""

from __future__ import annotations

if __name__ == "__main__":
    from manor.host.kernel.startup import preload_msgspec

    preload_msgspec()

import contextlib
import gc
import importlib
import itertools
import mmap
import os
import pwd
import resource
import select
import signal
import socket
import sys
import time
from collections.abc import Iterable
from typing import Any, Final

import msgspec

from manor.config.errors import ManorError
from manor.host.kernel import namespaces, process, syscalls
from manor.host.kernel.threads import preload_msgspec_types
from manor.model.round_input import RoundInput
from manor.verwalter.scheduler.engines import Result, Run, SchedulerFailed, Sources, engine_of, load

LENGTH_BYTES: Final = 4
USER: Final = "nobody"
OPEN_FILES_MAX: Final = 64
LOOK_EVERY_MS: Final = 20  # at the memory of a run
CPU_WAIT_MAX_S: Final = 30.0  # so much waiting for a CPU does not count towards the time limit of a run
_PR_SET_NO_NEW_PRIVS: Final = 38  # linux/prctl.h
_PAGE: Final = resource.getpagesize()
# `model/cron.py` imports these for the first cron schedule. Without one, the process is 2 MiB smaller.
_LATE_MODULES: Final = ("croniter", "zoneinfo")


class Load(msgspec.Struct, frozen=True, kw_only=True, tag="load"):
    """The first message: the scheduler, and the limits of its runs."""

    sources: Sources
    timeout_s: float
    memory_bytes: int
    result_bytes_max: int
    nice: int = 0


class RunRequest(msgspec.Struct, frozen=True, kw_only=True, tag="run"):
    """One run. `document` is the input as JSON text, made once for the active scheduler and its shadows."""

    document: msgspec.Raw
    explain: bool = False


class Stop(msgspec.Struct, frozen=True, kw_only=True, tag="stop"):
    """End the run in progress, if there is one; it is answered with `RunFailed`."""


class Loaded(msgspec.Struct, frozen=True, kw_only=True, tag="loaded"):
    engine: str
    warnings: tuple[str, ...] = ()


class RunSucceeded(msgspec.Struct, frozen=True, kw_only=True, tag="ran"):
    result: Result


class RunFailed(msgspec.Struct, frozen=True, kw_only=True, tag="failed"):
    """Loading or one run failed; `log` is what was collected until then."""

    error: str
    log: str = ""
    stopped: bool = False  # preempted by another request


ToWorker = Load | RunRequest | Stop
ToDaemon = Loaded | RunSucceeded | RunFailed


def pack(message: ToWorker | ToDaemon) -> bytes:
    body = msgspec.json.encode(message)
    return len(body).to_bytes(LENGTH_BYTES, "big") + body


def main() -> int:
    channel = socket.socket(fileno=int(sys.argv[1]))
    order = _receive(channel)
    assert isinstance(order, Load)
    try:
        engine, warnings = engine_of(order.sources)
        importlib.import_module(engine.module)
        if os.geteuid() == 0:  # it becomes a user who may be unable to read a checkout
            _import_all(_LATE_MODULES)
        _drop_privileges(order)
        run = load(order.sources)
    except (ManorError, OSError, KeyError) as error:
        channel.sendall(pack(RunFailed(error=str(error))))
        return 1
    preload_msgspec_types()  # or every forked run would do it again
    channel.sendall(pack(Loaded(engine=engine.name, warnings=warnings)))
    message = _receive(channel)
    while message is not None:
        following = _run_forked(channel, run, message, order) if isinstance(message, RunRequest) else None
        message = following or _receive(channel)
    return 0


def _import_all(modules: Iterable[str]) -> None:
    for module in modules:
        importlib.import_module(module)


def _run_forked(channel: socket.socket, run: Run, ask: RunRequest, limits: Load) -> ToWorker | None:
    """Serve one run. Return the request that preempted it, if any."""
    result = os.memfd_create("result", os.MFD_CLOEXEC)
    used_modules = mmap.mmap(-1, len(_LATE_MODULES))
    before = _resident_bytes(os.getpid())
    child = os.fork()
    if child == 0:
        _child(run, ask, limits, result, used_modules)
    watched = os.pidfd_open(child)
    ends_at, problem, following = time.monotonic() + limits.timeout_s, None, None
    waiting = select.poll()
    waiting.register(watched, select.POLLIN)
    waiting.register(channel, select.POLLIN)
    while True:
        ready = {descriptor for descriptor, _ in waiting.poll(LOOK_EVERY_MS)}
        if watched in ready:
            break
        if channel.fileno() in ready:
            following, problem = _receive(channel), "stopped"
            if following is None:
                problem = "the daemon is gone"
        elif _is_overdue(child, ends_at):
            problem = f"scheduler exceeded its limit of {limits.timeout_s:g} s"
        elif _resident_bytes(child) - before > limits.memory_bytes:
            problem = _too_much_memory(limits)
        if problem is not None:
            os.kill(child, signal.SIGKILL)
            break
    _, status = os.waitpid(child, 0)
    os.close(watched)
    try:
        if problem is not None:
            channel.sendall(pack(RunFailed(error=problem, stopped=following is not None)))
        elif status != 0:
            channel.sendall(pack(RunFailed(error=f"scheduler process died: {_ending(status)}")))
        else:
            size = os.fstat(result).st_size
            channel.sendall(size.to_bytes(LENGTH_BYTES, "big"))
            os.lseek(result, 0, os.SEEK_SET)
            while piece := os.read(result, 1 << 20):
                channel.sendall(piece)
            # Later runs inherit what this one had to import.
            _import_all(itertools.compress(_LATE_MODULES, used_modules.read()))
    finally:
        os.close(result)
        used_modules.close()
    return following


def _is_overdue(pid: int, ends_at: float) -> bool:
    """Return whether a run is past its deadline, allowing for the time that it waited for a CPU.

    An overloaded node must still schedule: the round may be the rollback that ends the overload.
    """
    late_s = time.monotonic() - ends_at
    return late_s > 0 and late_s > min(_cpu_wait_s(pid), CPU_WAIT_MAX_S)


def _cpu_wait_s(pid: int) -> float:
    try:
        with open(f"/proc/{pid}/schedstat", "rb") as file:
            return int(file.read().split()[1]) / 1e9
    except (OSError, IndexError):  # it has just exited, or the kernel lacks CONFIG_SCHED_INFO
        return 0.0


def _child(run: Run, request: RunRequest, limits: Load, result: int, used_modules: mmap.mmap) -> None:
    """Perform one run in the forked child, write its result and a flag for each late module, and exit."""
    status = 1
    alive: list[object] = []  # exiting is faster than freeing the documents
    gc.disable()  # it would rescan millions of objects; the process exits after the run
    try:
        process.set_parent_death_signal(signal.SIGKILL)
        address_space = _address_space_bytes() + 2 * limits.memory_bytes  # for code that allocates faster than we poll
        resource.setrlimit(resource.RLIMIT_AS, (address_space, address_space))
        response = _answer(run, request, limits, alive)
        content = memoryview(response if isinstance(response, bytes) else msgspec.json.encode(response))
        while content:
            content = content[os.write(result, content) :]
        used_modules.write(bytes(module in sys.modules for module in _LATE_MODULES))
        status = 0
    except MemoryError:
        with contextlib.suppress(OSError):
            os.ftruncate(result, 0)
            os.pwrite(result, msgspec.json.encode(RunFailed(error=_too_much_memory(limits))), 0)
            status = 0
    finally:
        os._exit(status)


def _answer(run: Run, ask: RunRequest, limits: Load, alive: list[object]) -> bytes | RunFailed:
    """Return the encoded RunSucceeded, or the failure."""
    try:
        document = _decode_input(ask.document, limits.sources)
        result = run(document, ask.explain)
        alive += document, result
        answer = msgspec.json.encode(RunSucceeded(result=result))
    except SchedulerFailed as error:
        return RunFailed(error=str(error), log=error.log)
    except (TypeError, ValueError, RecursionError, msgspec.MsgspecError) as error:
        return RunFailed(error=f"scheduler returned something that is not JSON: {error}")
    except MemoryError:
        raise
    except Exception as error:  # otherwise the only message would be "scheduler process died"
        return RunFailed(error=f"scheduler raised {type(error).__name__}: {error}")
    if len(answer) > limits.result_bytes_max:
        return RunFailed(error=f"scheduler exceeded its limit of {limits.result_bytes_max >> 20} MiB for a schedule")
    return answer


def _decode_input(text: msgspec.Raw, sources: Sources) -> Any:
    """Decode a round's input: straight into structs for the built-in engine, which is faster than by way of dicts."""
    engine, _ = engine_of(sources)
    if engine.name == "roles":
        with contextlib.suppress(msgspec.ValidationError):  # the engine salvages what it can
            return msgspec.json.decode(text, type=RoundInput)
    return msgspec.json.decode(text)


def _too_much_memory(limits: Load) -> str:
    return f"scheduler exceeded its limit of {limits.memory_bytes >> 20} MiB of memory"


def _ending(status: int) -> str:
    return f"signal {os.WTERMSIG(status)}" if os.WIFSIGNALED(status) else f"exit status {os.WEXITSTATUS(status)}"


def _resident_bytes(pid: int) -> int:
    try:
        with open(f"/proc/{pid}/statm", "rb") as file:
            return int(file.read().split()[1]) * _PAGE
    except (OSError, IndexError):  # it has just ended
        return 0


def _address_space_bytes() -> int:
    with open("/proc/self/statm", "rb") as file:
        return int(file.read().split()[0]) * _PAGE


def _drop_privileges(order: Load) -> None:
    """Drop privileges and set the resource limits.

    Raises KeyError for a user that does not exist, OSError where the kernel refuses.
    """
    if os.geteuid() == 0:
        user = pwd.getpwnam(USER)
        namespaces.unshare(namespaces.NEWNET)  # an empty one: not even loopback is up
        os.setgroups([])
        os.setgid(user.pw_gid)
        os.setuid(user.pw_uid)
    syscalls.check(syscalls.libc.prctl(_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0))
    process.set_parent_death_signal(signal.SIGKILL)  # last: a change of user takes it away
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    resource.setrlimit(resource.RLIMIT_NOFILE, (OPEN_FILES_MAX, OPEN_FILES_MAX))
    os.nice(order.nice)


def _receive(channel: socket.socket) -> ToWorker | None:
    """Read the next message, or return None if the daemon has closed the channel."""
    header = _read_exactly(channel, LENGTH_BYTES)
    body = None if header is None else _read_exactly(channel, int.from_bytes(header, "big"))
    return None if body is None else msgspec.json.decode(body, type=ToWorker)


def _read_exactly(channel: socket.socket, size: int) -> bytearray | None:
    content = bytearray(size)
    rest = memoryview(content)
    while rest:
        if not (count := channel.recv_into(rest)):
            return None
        rest = rest[count:]
    return content


def as_json(document: Any) -> msgspec.Raw:
    """Encode a document as JSON. Raises ValueError for lone surrogates and the like."""
    return msgspec.Raw(msgspec.json.encode(document))


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt, BrokenPipeError, ConnectionResetError):
        sys.exit(main())
