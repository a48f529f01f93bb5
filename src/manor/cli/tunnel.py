"""An SSH port forward to the verwalter API of one node."""

from __future__ import annotations

import contextlib
import shlex
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from typing import Final

from manor.cli.clusters import VERWALTER_PORT, Cluster
from manor.http.client import Client, NoConnection
from manor.http.ssh import tunnel_command

TUNNEL_WITHIN_S: Final = 120.0  # includes the login, which is slow on a busy node
TRY_EVERY_S: Final = 0.05
PAGES_PORT: Final = 8380


@contextlib.contextmanager
def tunnel(cluster: Cluster, port: int = 0) -> Iterator[Client]:
    """Forward a local port (0: any free one) to a live node, and yield a client for it."""
    agent = cluster.any_agent()
    login = agent.through
    if login is None:
        yield agent
        return
    port = port or _free_port()
    target = f"127.0.0.1:{port}:127.0.0.1:{VERWALTER_PORT}"
    words = [
        *tunnel_command(shlex.split(cluster.file.ssh)),
        "-N",
        "-o",
        "ExitOnForwardFailure=yes",
        "-L",
        target,
        "--",
        str(login),
    ]
    with _unwinding_on_signals(), subprocess.Popen(words, stdin=subprocess.DEVNULL) as ssh:
        try:
            agent = Client(f"http://127.0.0.1:{port}", token=cluster.token)
            deadline = time.monotonic() + TUNNEL_WITHIN_S
            while not _answers(agent):
                if ssh.poll() is not None:
                    raise NoConnection(f"{login}: cannot forward port {port}; is it in use?")
                if time.monotonic() > deadline:
                    raise NoConnection(f"{login}: no response through the SSH tunnel in {TUNNEL_WITHIN_S:.0f} s")
                time.sleep(TRY_EVERY_S)
            yield agent
        finally:
            ssh.terminate()


@contextlib.contextmanager
def _unwinding_on_signals() -> Iterator[None]:
    """Exit by an exception at SIGTERM and SIGHUP. `ssh -N` would not notice that this process has gone."""
    with contextlib.ExitStack() as restore:
        for number in (signal.SIGTERM, signal.SIGHUP):
            if threading.current_thread() is threading.main_thread() and signal.getsignal(number) == signal.SIG_DFL:
                signal.signal(number, lambda received, _frame: sys.exit(128 + received))
                restore.callback(signal.signal, number, signal.SIG_DFL)
        yield


def _answers(agent: Client) -> bool:
    try:
        agent.ask("GET", "/v1/health")
    except NoConnection:
        return False
    return True


def _free_port() -> int:
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", PAGES_PORT))
        except OSError:
            probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])
