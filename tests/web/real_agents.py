"""Starts a real cantal and verwalter on free loopback ports."""

from __future__ import annotations

import contextlib
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path

from manor.http.client import Client
from tests.ports import free_port
from tests.waiting import wait_until

BIN = Path(sys.executable).parent
DEADLINE_S = 120.0


@contextlib.contextmanager
def running(name: str, *arguments: str | Path, port: int, log: Path) -> Iterator[str]:
    """The address of a daemon, once it answers there."""
    with log.open("wb") as output:
        process = subprocess.Popen([BIN / name, "--port", str(port), *arguments], stdout=output, stderr=output)
    try:
        until = time.monotonic() + DEADLINE_S
        while not answers(f"http://127.0.0.1:{port}/v1/status"):
            assert process.poll() is None and time.monotonic() < until, f"{name} does not answer: {log.read_text()}"
            time.sleep(0.1)
        yield f"http://127.0.0.1:{port}"
    finally:
        process.terminate()
        process.wait()


def answers(url: str) -> bool:
    try:
        with urllib.request.urlopen(url, timeout=2):
            return True
    except urllib.error.HTTPError:
        return True
    except OSError:
        return False


@contextlib.contextmanager
def one_machine(directory: Path) -> Iterator[tuple[str, str]]:
    """The addresses of cantal and verwalter."""
    identity = "--override-machine-id=5f0c1a6e2b7d4c3e8f9a0b1c2d3e4f50"
    (directory / "etc/scheduler/v1").mkdir(parents=True)
    (directory / "etc/scheduler/v1/roles.yaml").write_text("schema: 1\nroles: {}\n")
    places = [f"--{name}-dir={directory / name}" for name in ("storage", "log")]
    with (
        running(
            "cantal-agent",
            "--cluster-name=test",
            f"--storage-dir={directory / 'cantal'}",
            identity,
            port=free_port(),
            log=directory / "cantal.txt",
        ) as cantal,
        running(
            "verwalter",
            f"--config-dir={directory / 'etc'}",
            f"--cantal-url={cantal}",
            *places,
            identity,
            port=free_port(),
            log=directory / "verwalter.txt",
        ) as verwalter,
    ):
        wait_until(
            lambda: Client(verwalter).ask("GET", "/v1/history/last").status == 200,
            what="the first round",
            tolerate=OSError,
        )
        yield cantal, verwalter
