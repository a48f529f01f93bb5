"""Wait for a container in the foreground, forwarding signals and sharing the terminal."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Final

from manor.host.container.launch import Container, send_signal
from manor.host.container.terminal import SharedTerminal
from manor.host.kernel import pidfds, process
from manor.host.lithos_files.state import Ending, finished, read_life

FORWARDED_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)
TERMINATING_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM)


def hold_signals() -> None:
    """Block the forwarded signals, so that one that arrives during the start is delivered afterwards."""
    signal.pthread_sigmask(signal.SIG_BLOCK, {*FORWARDED_SIGNALS, signal.SIGTTOU})


async def wait_in_foreground(
    container: Container, life: Path, kill_timeout_s: float, terminal: SharedTerminal | None, late: Callable[[], None]
) -> Ending:
    """Wait for the exit. If it outlasts the kill timeout after SIGINT or SIGTERM, call `late` and kill it."""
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
