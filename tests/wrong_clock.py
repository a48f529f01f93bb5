"""Wrong wall clocks: for this process, and for the Python programs of a node. File times stay right."""

import os
import struct
import subprocess
import time
from pathlib import Path

import pytest

from manor.host.kernel import clock

MONTH_S = 30 * 86_400


def build_library(path, directory):
    """Build a library for LD_PRELOAD. It reads `clock.NAME` in `directory`: WRONG_CLOCK_NAME, or else the host name."""
    source = Path(__file__).with_suffix(".c")
    subprocess.run(["cc", "-shared", "-fPIC", f'-DDIRECTORY="{directory}"', "-o", path, source], check=True)


def set_clock(directory, name, seconds_ahead):
    """Step a node's clock. Only programs that start after the first call follow it."""
    descriptor = os.open(directory / f"clock.{name}", os.O_WRONLY | os.O_CREAT, 0o644)
    os.pwrite(descriptor, struct.pack("q", seconds_ahead), 0)
    os.close(descriptor)


@pytest.fixture
def step_clock(monkeypatch):
    """Return a function that sets how many seconds `time.time` is ahead."""
    real = time.time
    monkeypatch.setattr(clock, "_settled", clock._SettledClock())
    return lambda seconds_ahead: monkeypatch.setattr(time, "time", lambda: real() + seconds_ahead)
