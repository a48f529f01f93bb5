"""Stop a container without its lithos_cmd or its master, which may be gone or from an older release."""

from __future__ import annotations

import contextlib
import os
import select
import signal
import threading
import time
from collections.abc import Collection
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from manor.config.polling import wait_for
from manor.host.container.launch import send_signal
from manor.host.container.pid_one import discards_signal
from manor.host.kernel.process import is_alive
from manor.host.lithos_files.master_config import Places
from manor.host.lithos_files.running_commands import command_records
from manor.host.lithos_files.state import Record
from manor.lithos.commands.command_hooks import HookThread
from manor.lithos.errors import Fatal
from manor.lithos.instance.database_stop import SCRIPT_ENDS_WITHIN_S, MemoryServers
from manor.lithos.instance.stop_marker import mark_stopped
from manor.model.volumes.unsaved import KilledServer

POLL_S: Final = 0.05
# A container must be gone this long after SIGKILL.
GONE_WITHIN_S: Final = 60.0


def stop_commands(places: Places, names: Collection[str], number: int | None = None) -> list[str]:
    """Stop the commands with these instance names or labels, or send them a signal. Returns those that ran."""
    records = [record for record in command_records(places.records) if record.name in names or record.label in names]
    with ThreadPoolExecutor(len(records) or 1) as pool:
        list(pool.map(lambda record: _stop_and_wait(places, record, number), records))
    return [record.name for record in records]


def stop_on_hangup(places: Places, record: Record) -> None:
    """Stop the container once nobody reads our output. Without a terminal, sshd sends no signal."""

    def watch() -> None:
        hangup = select.poll()
        # On a shared connection, sshd closes only stdout.
        hangup.register(1, 0)
        hangup.register(2, 0)
        hangup.poll()
        stop_container(places, record)

    threading.Thread(target=watch, daemon=True).start()


def _stop_and_wait(places: Places, record: Record, number: int | None) -> None:
    # A container without an init process is still starting.
    while (current := _current(places, record)) is not None and current.init_pid is None:
        time.sleep(POLL_S)
    if current is None:
        return
    if number is not None and number != signal.SIGKILL:
        _send(current, number)
        return
    if number is None:
        stop_container(places, current)
    else:
        mark_stopped(places, current)
        _send(current, signal.SIGKILL)
    if not wait_for(lambda: _current(places, record) is None, GONE_WITHIN_S, POLL_S):
        raise Fatal(f"{record.name} still exists {GONE_WITHIN_S:g} s after it was killed; see lithos_ps")


def _current(places: Places, record: Record) -> Record | None:
    return next((other for other in command_records(places.records) if other.id == record.id), None)


def stop_container(places: Places, record: Record) -> list[KilledServer]:
    """Stop a container as a master would, and kill it after its grace period. Return the servers that had not saved."""
    servers = MemoryServers(places)
    # Many programs take a second stop signal as an order to abort.
    is_first = mark_stopped(places, record) and record.term_sent_at is None
    if is_first and not record.hooks.is_stopping:
        hooks = HookThread("pre-stop", record.hooks.pre_stop, record, places.files_of(record.id))
        hooks.start()
        hooks.join(record.hooks.pre_stop_timeout)

    def has_exited() -> bool:
        return not is_alive(record.init_pid, record.init_start_time)

    grace_s = record.kill_timeout + (0 if is_first else record.hooks.pre_stop_timeout)
    saving = servers.find(record)
    for server in saving:
        server.terminate()
    killed = []
    if wait_for(lambda: not any(server.is_alive for server in saving), grace_s, POLL_S):
        wait_for(has_exited, SCRIPT_ENDS_WITHIN_S if saving else 0, POLL_S)
        if is_first or record.saving:
            _send(record, _stop_signal(record))
        wait_for(has_exited, grace_s, POLL_S)
    else:
        killed = [servers.note_kill(record, volume) for volume in servers.unsaved(record)]
    _send(record, signal.SIGKILL)
    return killed


def _stop_signal(record: Record) -> int:
    number = signal.Signals[f"SIG{record.stop_signal}"]
    is_deaf = record.kill_if_unhandled and record.main_pid and discards_signal(record.main_pid, number)
    return signal.SIGKILL if is_deaf else number


def _send(record: Record, number: int) -> None:
    assert record.init_pid is not None
    with contextlib.suppress(ProcessLookupError), open(os.pidfd_open(record.init_pid), "rb") as pidfd:
        if is_alive(record.init_pid, record.init_start_time):
            send_signal(pidfd.fileno(), number)
