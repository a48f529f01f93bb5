"""Run jobs in dependency order in parallel worker processes, and relay their output."""

from __future__ import annotations

import contextlib
import os
import select
import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import msgspec

from manor.config.errors import ManorError
from manor.host.kernel import process
from manor.vagga.build.progress import Progress
from manor.vagga.build.user_namespace import start_child
from manor.vagga.errors import (
    WorkerFailed,
    cleanup_on_signal,
    describe_os_error,
    label_of,
    notice,
)

BLOCK_BYTES: Final = 65536
_TICK_MS: Final = 1000


class _Result(msgspec.Struct, omit_defaults=True):
    """A worker's result or error."""

    value: str | None = None
    failure: str | None = None
    exit_status: int = 121


_RESULTS: Final = msgspec.json.Decoder(_Result)


@dataclass(slots=True)
class _Worker:
    name: str
    pid: int
    output: int
    result: int
    rest: bytes = b""


@cleanup_on_signal()
def run_all(needs: Mapping[str, set[str]], work: Callable[[str], str | None], jobs: int) -> dict[str, str | None]:
    """Call `work` for each name, after the names it depends on.

    After a failure, running jobs finish and no new ones start; then all failures are raised together.
    """
    waiting, done = list(needs), dict[str, str | None]()
    workers: list[_Worker] = []
    failures: dict[str, _Result] = {}
    progress = Progress(several=len(needs) > 1)
    try:
        while workers or (waiting and not failures):
            for name in list(waiting) if not failures else ():
                if len(workers) < jobs and not needs[name] & set(needs) - done.keys():
                    waiting.remove(name)
                    workers.append(_start(name, work))
            worker = _relay(workers, progress)
            workers.remove(worker)
            result = _collect(worker)
            progress.end(worker.name, failed=result.failure is not None)
            if result.failure is not None:
                failures[worker.name] = result
            else:
                done[worker.name] = result.value
    finally:
        for worker in workers:
            with contextlib.suppress(ProcessLookupError):
                os.kill(worker.pid, signal.SIGKILL)
            os.waitpid(worker.pid, 0)
    if failures:
        name, first = next(iter(failures.items()))
        progress.repeat(name)
        others = [notice(str(failure.failure)) for failure in failures.values() if failure is not first]
        raise WorkerFailed("\n".join([str(first.failure), *others]), first.exit_status)
    return done


def _start(name: str, work: Callable[[str], str | None]) -> _Worker:
    sys.stdout.flush()
    sys.stderr.flush()
    (output, said), (result, answer) = os.pipe(), os.pipe()
    caller = os.getpid()

    def perform() -> int:
        process.set_parent_death_signal(signal.SIGKILL)
        if os.getppid() != caller:
            return 0
        os.dup2(said, 2)
        os.dup2(said, 1)
        for fd in (output, said, result):
            os.close(fd)
        os.write(answer, msgspec.json.encode(_outcome(name, work)))
        return 0

    pid = start_child(perform)
    os.close(said)
    os.close(answer)
    return _Worker(name, pid, output, result)


def _outcome(name: str, work: Callable[[str], str | None]) -> _Result:
    try:
        return _Result(value=work(name))
    except ManorError as error:
        return _Result(failure=str(error)[: BLOCK_BYTES // 4], exit_status=error.exit_status)
    except OSError as error:
        return _Result(failure=describe_os_error(error))


def _relay(workers: Sequence[_Worker], progress: Progress) -> _Worker:
    """Relay output line by line until a worker exits, and return that worker."""
    poll = select.poll()
    for worker in workers:
        poll.register(worker.output, select.POLLIN)
    while True:
        progress.tick()
        for fd, _ in poll.poll(_TICK_MS):
            worker = next(worker for worker in workers if worker.output == fd)
            block = os.read(fd, BLOCK_BYTES)
            lines, newline, rest = (worker.rest + block).rpartition(b"\n")
            if not block:
                lines, newline, rest = worker.rest, b"\n" if worker.rest else b"", b""
            worker.rest = rest
            if newline:
                progress.say(worker.name, lines.split(b"\n"))
            if not block:
                return worker


def _collect(worker: _Worker) -> _Result:
    with open(worker.result, "rb") as file:
        text = file.read()
    os.close(worker.output)
    os.waitpid(worker.pid, 0)
    if not text:
        return _Result(failure=f"the build of `{label_of(worker.name) or worker.name}` was killed")
    return _RESULTS.decode(text)
