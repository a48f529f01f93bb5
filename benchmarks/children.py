"""Start and stop the processes of a benchmark."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TypeVar

T = TypeVar("T")

PATIENCE_S = 120.0


def ours(name: str) -> str:
    """Locate a manor command in the environment that runs the benchmark."""
    return str(Path(sys.executable).with_name(name))


def run(
    words: Sequence[str | Path],
    *,
    cwd: Path | None = None,
    environ: Mapping[str, str] = {},
    input: bytes = b"",
    within_s: float = PATIENCE_S,
) -> bytes:
    """Run a command, require success, and return its standard output."""
    result = subprocess.run(
        words, cwd=cwd, env={**os.environ, **environ}, input=input, capture_output=True, timeout=within_s
    )
    if result.returncode:
        raise RuntimeError(f"{' '.join(map(str, words))}: status {result.returncode}: {result.stderr.decode()}")
    return result.stdout


@contextlib.contextmanager
def running(
    words: Sequence[str | Path], *, log: Path, environ: Mapping[str, str] = {}, ended_by: int = signal.SIGTERM
) -> Iterator[subprocess.Popen[bytes]]:
    """Run a command in the background. On leaving the block, terminate it, and kill it if necessary."""
    with log.open("ab") as output:
        process = subprocess.Popen(
            words, env={**os.environ, **environ}, stdin=subprocess.DEVNULL, stdout=output, stderr=output
        )
    try:
        yield process
    finally:
        process.send_signal(ended_by)
        try:
            process.wait(PATIENCE_S / 4)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


def wait_until(condition: Callable[[], T], what: str, *, within_s: float = PATIENCE_S, every_s: float = 0.01) -> T:
    """Poll until the result is true, and return it. Raises TimeoutError."""
    until = time.monotonic() + within_s
    while not (answer := condition()):
        if time.monotonic() > until:
            raise TimeoutError(f"not within {within_s:g} s: {what}")
        time.sleep(every_s)
    return answer
