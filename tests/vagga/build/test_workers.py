"""The processes in which builds run."""

import subprocess
import sys

import pytest

INTERRUPTED = """
import os, signal, sys
from manor.vagga.build.workers import run_all

signal.signal(signal.SIGINT, signal.SIG_DFL)
os.register_at_fork(after_in_parent=lambda: signal.raise_signal(signal.{name}))
try:
    run_all({{"app": set()}}, lambda name: None, 1)
except BaseException as error:
    print(type(error).__name__)
"""


@pytest.mark.parametrize(("name", "raised"), [("SIGINT", "KeyboardInterrupt"), ("SIGTERM", "Terminated")])
def test_a_signal_during_the_start_of_a_worker_ends_the_build(name, raised):
    done = subprocess.run([sys.executable, "-c", INTERRUPTED.format(name=name)], capture_output=True, text=True)
    assert (done.stdout, done.stderr) == (f"{raised}\n", "")
