"""Run a slow step in a child process, so that the node's backups and streams go on meanwhile."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Generic, TypeVar

import msgspec

from manor.config.errors import ManorError
from manor.config.polling import wait_for
from manor.data.backup.model import failure_of
from manor.host.journal import log
from manor.host.kernel.forked_call import ForkedCall
from manor.model.backup_status import BackupFailure

_Result = TypeVar("_Result")


class Outcome(msgspec.Struct, Generic[_Result], frozen=True, kw_only=True):
    """With neither a result nor a failure, a backup or restore had the volume's lock."""

    result: _Result | None = None
    failure: BackupFailure | None = None


class Job(Generic[_Result]):
    """Runs one call at a time, and keeps the time of the next by the monotonic clock."""

    def __init__(self, outcome: type[Outcome[_Result]]) -> None:
        self._outcome = outcome
        self._call: ForkedCall | None = None
        self._due_at = 0.0

    @property
    def is_running(self) -> bool:
        return self._call is not None

    @property
    def is_due(self) -> bool:
        return self._call is None and time.monotonic() >= self._due_at

    def wait_for(self, seconds: float) -> None:
        self._due_at = time.monotonic() + seconds

    def start(self, function: Callable[[], _Result]) -> None:
        self._call = ForkedCall(lambda: msgspec.json.encode(_attempt(function)))

    def collect(self) -> Outcome[_Result] | None:
        """Return the outcome once, when the call has ended."""
        if self._call is None or (output := self._call.output()) is None:
            return None
        self.cancel()
        if not output:
            return Outcome(failure=BackupFailure(cause="killed", text="its process was killed, or has crashed"))
        return msgspec.json.decode(output, type=self._outcome)

    def reap(self, subject: str) -> bool:
        """Collect a call whose result is not needed, and log its failure. Return whether it has just ended."""
        if (outcome := self.collect()) is not None and outcome.failure is not None:
            log.error("%s: %s", subject, outcome.failure.text)
        return outcome is not None

    def cancel(self) -> None:
        if self._call is not None:
            self._call.close()
            self._call = None


def call_within(seconds: float, function: Callable[[], _Result], outcome: type[Outcome[_Result]]) -> Outcome[_Result]:
    """Run a call to its end, or stop it at a deadline."""
    job = Job(outcome)
    job.start(function)
    try:
        ended = wait_for(job.collect, seconds, 0.02)
    finally:
        job.cancel()
    return ended or Outcome(failure=BackupFailure(cause="unreachable", text=f"it has not ended in {seconds:.0f} s"))


def _attempt(function: Callable[[], _Result]) -> Outcome[_Result]:
    try:
        return Outcome(result=function())
    except BlockingIOError:
        return Outcome()
    except (ManorError, OSError) as error:
        return Outcome(failure=failure_of(error))
