"""Runs the web UI's tests, which are in web/tests: Chromium against a mock server and against real agents."""

from __future__ import annotations

import gzip
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from manor.http.static_files import APPLICATION
from tests.cantal.agent_runner import WITH_CONTAINERS, Agent, introduce, running
from tests.waiting import wait_until
from tests.web.browser_tests import run
from tests.web.real_agents import one_machine

SHARED_NETWORK = os.readlink("/proc/thread-self/ns/net")

pytestmark = [
    pytest.mark.system,
    pytest.mark.timeout(1200),  # each step has a deadline of its own
    pytest.mark.usefixtures("own_network"),
]


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_programs_do_not_see_the_interfaces_of_other_tests() -> None:
    network = subprocess.check_output(["readlink", "/proc/self/ns/net"], text=True).strip()
    assert network != SHARED_NETWORK


def test_what_the_pages_compute() -> None:
    run("--test", "web/tests/lib.test.ts")


@pytest.mark.alone("browser")
@pytest.mark.slow
def test_the_pages_in_a_browser() -> None:
    run("--test", "web/tests/pages.test.ts")


@pytest.mark.alone("browser")
@pytest.mark.slow
def test_the_page_of_a_compose_project() -> None:
    run("--test", "web/tests/project.test.ts")


@pytest.mark.alone("browser")
@pytest.mark.slow
def test_the_logs_page() -> None:
    run("--test", "web/tests/logs.test.ts")


@pytest.mark.alone("browser")
@pytest.mark.slow
def test_one_incident_is_one_problem() -> None:
    run("--test", "web/tests/bad-release.test.ts")


@pytest.mark.alone("browser")
def test_a_page_of_another_site_can_change_nothing(tmp_path: Path) -> None:
    with one_machine(tmp_path) as agents:
        run("--test", "web/tests/csrf.test.ts", AGENTS=" ".join(agents))


@pytest.mark.alone("browser")
def test_the_pages_on_real_agents(tmp_path: Path) -> None:
    with one_machine(tmp_path) as (cantal, verwalter):
        run("--test", "web/tests/agents.test.ts", CANTAL=cantal, VERWALTER=verwalter)


@pytest.mark.alone("browser")
@pytest.mark.slow
def test_the_pages_of_a_cluster_without_verwalter(tmp_path: Path) -> None:
    hostile = "<img src=x onerror=alert(1)>"
    (tmp_path / hostile).symlink_to(shutil.which("sleep") or "")
    agents = [Agent(tmp_path, number, "--cluster-name=alone", WITH_CONTAINERS) for number in (1, 2, 3)]
    with running(*agents), subprocess.Popen([tmp_path / hostile, "1000"]) as sleeping:
        try:
            introduce(agents)
            wait_until(lambda: all(agent.sees_alive(agents) for agent in agents), what="all know all", tolerate=OSError)
            addresses = " ".join(f"http://{agent.address}" for agent in agents)
            assert agents[2].process is not None
            run(
                "--test",
                "web/tests/standalone-cantal.test.ts",
                AGENTS=addresses,
                HOSTILE=hostile,
                LAST=str(agents[2].process.pid),
            )
        finally:
            sleeping.kill()


@pytest.mark.system
@pytest.mark.slow
@pytest.mark.alone("browser")
def test_the_web_ui_during_an_incident() -> None:
    run("--test", "web/tests/incident.test.ts")


@pytest.mark.system
def test_scripts_and_styles_stay_under_90_kb() -> None:
    files = [path for path in APPLICATION.rglob("*") if path.suffix in (".js", ".css")]
    assert 0 < sum(len(gzip.compress(path.read_bytes())) for path in files) < 90_000
