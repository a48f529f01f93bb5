"""The port forward of `manor pages` and `manor logs` ends with its command."""

import signal
import subprocess
import sys

import pytest

# In place of ssh, `sleep` keeps the command's standard output open.
COMMAND = """
import signal, time
from unittest.mock import Mock
from manor.cli import tunnel
signal.signal(signal.SIGHUP, signal.SIG_DFL)
tunnel._answers = lambda _: True
with tunnel.tunnel(Mock(file=Mock(ssh="sh -c 'exec sleep 120'")), 1):
    print(flush=True)
    while True:
        time.sleep(0.1)
"""


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_a_signal_stops_ssh(number):
    with subprocess.Popen([sys.executable, "-c", COMMAND], stdout=subprocess.PIPE) as command:
        command.stdout.readline()
        command.send_signal(number)
        command.communicate(timeout=60)
    assert command.returncode == 128 + number
