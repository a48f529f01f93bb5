"""The web pages: their tests are written in TypeScript, beside them; a real browser visits a made-up cluster."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.cantal.agent_runner import Agent, introduce, running, wait_until
from tests.web.browser_tests import run
from tests.web.real_agents import one_machine

pytestmark = pytest.mark.timeout(1200)  # each step has a deadline of its own


def test_what_the_pages_compute() -> None:
    run("--test", "web/tests/lib.test.ts")


@pytest.mark.alone("browser")
@pytest.mark.longest
@pytest.mark.case("manor-12", "verwalter-68")
def test_the_pages_in_a_browser() -> None:
    run("--test", "web/tests/pages.test.ts")


@pytest.mark.alone("browser")
@pytest.mark.case("manor-15")
def test_a_page_of_another_site_can_change_nothing(tmp_path: Path) -> None:
    with one_machine(tmp_path) as agents:
        run("--test", "web/tests/foreign.test.ts", AGENTS=" ".join(agents))


@pytest.mark.alone("browser")
def test_the_pages_on_real_agents(tmp_path: Path) -> None:
    with one_machine(tmp_path) as (cantal, verwalter):
        run("--test", "web/tests/agents.test.ts", CANTAL=cantal, VERWALTER=verwalter)


@pytest.mark.alone("browser")
@pytest.mark.case("cantal-60")
def test_the_pages_of_a_cluster_without_verwalter(tmp_path: Path) -> None:
    hostile = "<img src=x onerror=alert(1)>"
    (tmp_path / hostile).symlink_to(shutil.which("sleep") or "")
    agents = [Agent(tmp_path, number, "--cluster-name=alone") for number in (1, 2, 3)]
    with running(*agents), subprocess.Popen([tmp_path / hostile, "1000"]) as sleeping:
        try:
            introduce(agents)
            wait_until(lambda: all(agent.sees_alive(agents) for agent in agents), what="all know all")
            addresses = " ".join(f"http://{agent.address}" for agent in agents)
            assert agents[2].process is not None
            run("--test", "web/tests/alone.test.ts", AGENTS=addresses, HOSTILE=hostile, LAST=str(agents[2].process.pid))
        finally:
            sleeping.kill()
