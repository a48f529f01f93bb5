"""A container in the foreground: signals are passed on, its terminal is the caller's, its status comes out."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Final

from manor.container.launch import Container, send_signal
from manor.container.terminal import SharedTerminal
from manor.kernel import pidfds, process
from manor.lithos.formats.state import Ending, finished, read_life

FORWARDED_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)
TERMINATING_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM)


def hold_signals() -> None:
    """Before a container is started: what comes now must neither kill us nor get lost, but wait."""
    signal.pthread_sigmask(signal.SIG_BLOCK, {*FORWARDED_SIGNALS, signal.SIGTTOU})


async def wait_in_foreground(
    container: Container, life: Path, kill_timeout_s: float, terminal: SharedTerminal | None, late: Callable[[], None]
) -> Ending:
    """How it ended. Signals are passed on meanwhile; after a deadly one the kill timeout runs, then `late`."""
    loop = asyncio.get_running_loop()
    ended = asyncio.Event()
    timers: list[asyncio.TimerHandle] = []

    def send(number: int) -> None:
        with contextlib.suppress(ProcessLookupError):  # it has just ended
            send_signal(container.pidfd, number)

    def kill() -> None:
        late()
        send(signal.SIGKILL)

    def pass_on(number: signal.Signals) -> None:
        send(number)
        if number in TERMINATING_SIGNALS and not timers:
            timers.append(loop.call_later(kill_timeout_s, kill))

    def follow(shared: SharedTerminal) -> None:
        if not shared.follow(container):
            loop.remove_reader(container.report)

    loop.add_reader(container.pidfd, ended.set)
    if terminal is not None:
        loop.add_reader(container.report, follow, terminal)
    for number in FORWARDED_SIGNALS:
        loop.add_signal_handler(number, pass_on, number)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, FORWARDED_SIGNALS)
    try:
        await ended.wait()
    finally:
        loop.remove_reader(container.pidfd)
        if terminal is not None:
            loop.remove_reader(container.report)
            os.close(container.report)
            terminal.give_back()
        for timer in timers:
            timer.cancel()
    with contextlib.suppress(ChildProcessError):
        pidfds.reap(container.pidfd)
    found = finished(read_life(life), process.boottime()).ending
    assert found is not None
    return found
