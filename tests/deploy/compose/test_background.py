"""What `manor up -d` returns, with a run that starts no container."""

import os
import subprocess
import sys

GIVES_UP = """
import sys, time
from manor.deploy.compose.local.background import POLL_S, BackgroundRun, LocalService
from manor.deploy.compose.local.network import Namespaces
from manor.deploy.compose.local.supervisor import Process, Supervisor

def run():
    background.detach([LocalService(service="web")])
    web = Process(name="web", service="web", plan={}, depends_on={})
    Supervisor([web], Namespaces(0, {}), None, background).stop(1, "web: no such program")
    background.record("web", "failed")
    time.sleep(5 * POLL_S)  # the other services stop
    return 1

background = BackgroundRun("shop")
sys.exit(background.start(run, until_healthy=False))
"""


def test_a_run_that_gives_up_is_not_reported_as_started(tmp_path):
    environ = os.environ | {"XDG_STATE_HOME": str(tmp_path)}
    result = subprocess.run([sys.executable, "-c", GIVES_UP], env=environ, capture_output=True, text=True)
    assert (result.returncode, result.stderr) == (1, "manor up: web: no such program\n")
