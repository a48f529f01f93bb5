"""End-to-end test of the demo's web UI in a real browser, on real nodes."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.web.browser_tests import run

MANOR = Path(sys.executable).with_name("manor")
READY = re.compile(r"the web UI +(http://\S+?)/?\n")


@pytest.fixture
def demo(tmp_path: Path) -> Iterator[str]:
    """Its address, once the site answers; afterwards it must end by itself and say so."""
    told = tmp_path / "demo.txt"  # a pipe that nobody reads would stop it
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONUNBUFFERED"}
    with told.open("w") as output:
        process = subprocess.Popen(
            [MANOR, "demo"], env=environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output
        )
    try:
        while (found := READY.search(told.read_text())) is None:
            assert process.poll() is None, f"the demo ended with {process.returncode}: {told.read_text()[-3000:]}"
            time.sleep(0.2)
        yield found[1]
        process.send_signal(signal.SIGINT)
        process.wait(timeout=300)
    finally:
        process.kill()
        process.wait()
    assert process.returncode == 0 and "removing the cluster" in told.read_text()


@pytest.mark.system
@pytest.mark.slow
@pytest.mark.example
@pytest.mark.longest
@pytest.mark.timeout(3000)
@pytest.mark.alone("demo")
def test_every_page_and_every_button_of_the_demo(demo: str) -> None:
    run("--test", "web/tests/demo.test.ts", DEMO=demo)
