"""Carry out one order, a stage at a time, as far as the leader's phase allows.

Before it reports SEALED, a target writes a journal. From then on it never gives up by itself, also across a reboot:
it swaps if its pins say so, and discards its content only once they cannot any more.
"""

from __future__ import annotations

import contextlib
import shutil
import time
import traceback
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from manor.config.errors import ManorError
from manor.data.backup.node import Node
from manor.data.transfer.agents import Agents
from manor.data.transfer.channel import Sender
from manor.data.transfer.order import Order
from manor.data.transfer.staging import Stager
from manor.host.kernel.files import exists, write_whole
from manor.host.kernel.forked_call import ForkedCall
from manor.host.volumes.disk.sealed_copy import SealedCopy
from manor.host.volumes.presence import Label
from manor.model.volumes.operation import Milestone, OperationView, Phase, Progress
from manor.model.volumes.space import is_nearly_full

_POLL_S: Final = 0.1
_RETRY_S: Final = 5.0
_SUBMITTED_WITHIN_S: Final = 120.0
_CUT_OFF_MAX_S: Final = 600.0


class Journal(msgspec.Struct, frozen=True, kw_only=True):
    order: Order
    progress: Progress = Progress()
    inodes: dict[str, int] = {}  # by volume, of its sealed copy


class Worker:
    def __init__(self, journal: Journal, journal_file: Path, socket: Path, node: Node, agents: Agents) -> None:
        self._order = journal.order
        self._progress = journal.progress
        self._journal_file = journal_file
        self._socket = socket
        self._agents = agents
        self._stager = Stager(self._order, node, agents)
        self._task: Task | None = None
        self._sender: Task | None = None
        self._locks: contextlib.ExitStack | None = None
        self._retry_at = 0.0
        self._is_committed = False
        self._is_known = exists(journal_file)  # the leader has had the operation
        self._started_at = self._heard_at = time.monotonic()

    def run(self) -> None:
        while self.tick():
            time.sleep(_POLL_S)

    def tick(self) -> bool:
        """Report progress, and start what is due. Return False once the worker has cleaned up."""
        self._collect()
        is_waiting = self._progress.stage == Milestone.PREPARED and not self._lock()
        progress = Progress(error=self._progress.error) if is_waiting else self._progress
        try:
            view = self._agents.report(replace(progress, waits_for=self._awaited_holder()))
        except ManorError:
            goes_on = exists(self._journal_file) or time.monotonic() - self._heard_at < _CUT_OFF_MAX_S
        else:
            self._heard_at = time.monotonic()
            goes_on = self._follow(view)
        if not goes_on:
            self._clean_up()
        return goes_on

    def _follow(self, view: OperationView) -> bool:
        operation, stage = view.operation, self._progress.stage
        if any(pin.swap == self._order.id and pin.host == self._order.node for pin in view.pins.values()):
            if stage == Milestone.SEALED and self._lock():
                self._start(partial(self._swap, view))
            return True
        if operation is None:
            return not self._is_known and time.monotonic() - self._started_at < _SUBMITTED_WITHIN_S
        self._is_known = True
        self._is_committed = operation.phase >= Phase.SWAPPING
        if operation.steps != self._order.steps:
            self._fail("the operation differs from this node's order")
        elif operation.phase == Phase.CLEANING and stage < Milestone.CLEANED and self._order.outgoing and self._lock():
            self._start(partial(self._delete_sources, view))
        elif operation.phase <= Phase.SEALING and not self._progress.error:
            if stage == Milestone.STARTED:
                self._serve()
                self._start(self._prepare)
            elif stage == Milestone.PREPARED and operation.phase == Phase.SEALING and self._lock():
                self._start(self._seal)
        is_deleting = self._task is not None and operation.phase == Phase.DONE
        return is_deleting or not operation.has_ended

    # Running the stages.

    def _start(self, stage: Callable[[], Progress]) -> None:
        if self._task is None and time.monotonic() >= self._retry_at:
            self._task = Task(stage)

    def _serve(self) -> None:
        if self._sender is None and self._order.outgoing:
            self._sender = Task(partial(Sender(self._order.key, self._stager.sender_command).serve, self._socket))

    def _collect(self) -> None:
        if self._task is None:
            return
        result = self._task.result()
        if result is None and self._progress.stage == Milestone.STARTED and self._is_filling_the_disk():
            result = Progress(error="its disk is nearly full; free some space there, or use another node")
        if result is None:
            return
        self._task.close()
        self._task = None
        if result.error:
            self._fail(result.error)
        else:
            self._progress = result

    def _fail(self, error: str) -> None:
        self._progress = replace(self._progress, error=error)
        self._retry_at = time.monotonic() + _RETRY_S

    def _is_filling_the_disk(self) -> bool:
        """Return whether the copy leaves too little free space.

        The plan has only estimated the size. Running services must keep some space.
        """
        with contextlib.suppress(ManorError, OSError):  # the task reports it
            for step in self._order.incoming[:1]:
                usage = shutil.disk_usage(self._stager.volume(step.volume).path.parent)
                return is_nearly_full(usage.free, usage.total)
        return False

    def _lock(self) -> bool:
        """Keep backups away from now on. False while one runs, so that no service is stopped just to wait for it."""
        if self._locks is None:
            try:
                with contextlib.ExitStack() as locks:
                    for step in (*self._order.incoming, *self._order.outgoing):
                        locks.enter_context(self._stager.volume(step.volume).locked(wait=False, purpose="the swap"))
                    self._locks = locks.pop_all()
            except BlockingIOError:
                return False
            except (ManorError, OSError) as error:
                self._fail(str(error))
        return self._locks is not None

    def _awaited_holder(self) -> str:
        """Return who has the lock of one of the order's volumes, which the worker needs before any service stops."""
        if self._locks is None:
            for step in (*self._order.incoming, *self._order.outgoing):
                with contextlib.suppress(ManorError, OSError):  # the task reports it
                    if (holder := self._stager.volume(step.volume).lock_holder()) is not None:
                        return str(holder)
        return ""

    def _clean_up(self) -> None:
        for task in filter(None, (self._task, self._sender)):
            task.close()
        self._socket.unlink(missing_ok=True)
        if self._locks is not None:
            self._locks.close()
        inodes = self._sealed_inodes()
        for step in self._order.incoming:
            with contextlib.suppress(ManorError, OSError):  # such as a missing disk
                self._sealed(step.volume).discard(inodes.get(step.volume))
                if self._is_known:
                    self._stager.discard(step, is_committed=self._is_committed)
        self._journal_file.unlink(missing_ok=True)

    def _sealed(self, key: str) -> SealedCopy:
        return SealedCopy(self._stager.volume(key), self._order.id)

    def _sealed_inodes(self) -> dict[str, int]:
        if not exists(self._journal_file):
            return {}
        return msgspec.json.decode(self._journal_file.read_bytes(), type=Journal).inodes

    # The stages. Each runs in a child process.

    def _prepare(self) -> Progress:
        return Progress(stage=Milestone.PREPARED, deferred=self._stager.prepare())

    def _seal(self) -> Progress:
        progress = Progress(stage=Milestone.SEALED, deferred=self._progress.deferred)
        steps = [step for step in self._order.incoming if step.volume not in progress.deferred]
        inodes = {step.volume: self._sealed(step.volume).seal(self._stager.finish(step)) for step in steps}
        if inodes:
            journal = Journal(order=self._order, progress=progress, inodes=inodes)
            write_whole(self._journal_file, msgspec.json.encode(journal), mode=0o600, durable=True)
        return progress

    def _swap(self, view: OperationView) -> Progress:
        kept = {}
        for key, inode in self._sealed_inodes().items():
            pin = view.pins.get(key)
            if pin is None or pin.swap != self._order.id:  # it was restored elsewhere while this node was down
                continue
            if previous := self._sealed(key).swap(inode, Label(id=pin.id, generation=pin.generation)):
                kept[key] = str(previous)
        return Progress(stage=Milestone.SWAPPED, kept=kept)

    def _delete_sources(self, view: OperationView) -> Progress:
        assert view.operation is not None
        for step in self._order.outgoing:
            pin = view.pins.get(step.volume)
            if step.volume in view.operation.swapped and pin is not None and pin.host == step.target:
                self._stager.volume(step.volume).delete_copy()
        return Progress(stage=Milestone.CLEANED)


class Task(ForkedCall):
    """Runs in a child process, so that the worker goes on reporting, and can stop it with all that it started."""

    def __init__(self, function: Callable[[], Progress | None]) -> None:
        super().__init__(lambda: msgspec.json.encode(_call(function)))

    def result(self) -> Progress | None:
        """Return the task's result, or None while it runs."""
        output = self.output()
        if output is None:
            return None
        return msgspec.json.decode(output, type=Progress) if output else Progress(error="its process was killed")


def _call(function: Callable[[], Progress | None]) -> Progress:
    try:
        return function() or Progress()
    except Exception as error:
        traceback.print_exc()
        return Progress(error=str(error).encode(errors="replace").decode()[:1000] or type(error).__name__)
