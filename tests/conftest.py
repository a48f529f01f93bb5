"""Shared pytest configuration: the environment of all tests."""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path

import pytest

from manor.deploy.packaging.targets import compile_init, local_architecture
from manor.host.container.launch import INIT
from manor.host.kernel.startup import importing
from tests.no_docker import keep_from_docker

pytest_plugins = ["tests.failure_log", "tests.scheduling", "tests.stages.selection", "tests.stages.results"]

# Byte code makes every started command faster; an environment that switches it off would slow hundreds of them.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)

# Tests that were started in the background have these ignored, and so has every program that they start.
# Python's own handler of SIGINT lets the fixtures remove their nodes.
for number in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT):
    if signal.getsignal(number) is signal.SIG_IGN:
        signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)

# Builds use any Docker engine that they can reach. A test that wants one starts it, and sets DOCKER_HOST itself.
keep_from_docker()


def pytest_sessionstart() -> None:
    """Some tests run the programs of this checkout as other users. All need a manor-init that matches its source."""
    source, init = Path(INIT).with_name("init.c"), Path(INIT)
    if init.exists() and init.stat().st_mtime < source.stat().st_mtime:
        compile_init(local_architecture(), init)
    for place in Path(__file__).resolve().parents if os.geteuid() == 0 else ():
        if not place.stat().st_mode & 0o001:
            pytest.exit(f"{place} is closed to other users; `chmod o+x {place}`, or clone to a place like /srv", 2)


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    with importing():
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    report = yield
    machines = sys.modules.get("tests.cli.demo.machines")
    if report.failed and machines and (text := machines.journals()):
        report.sections.append(("the nodes' journals", text))
    return report


def pytest_itemcollected(item: pytest.Item) -> None:
    """A test that uses one of these fixtures starts containers, so it is a system test."""
    if {"machine", "containers", "tiny", "users_project"}.intersection(item.fixturenames):
        item.add_marker("system")
