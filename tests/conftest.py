"""Shared pytest configuration: mutual exclusion of tests, and their distribution over workers."""

from __future__ import annotations

import fcntl
import os
import signal
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from manor.container.launch import INIT
from manor.packaging.targets import compile_init, local_architecture
from tests.no_docker import keep_from_docker

pytest_plugins = ["tests.failure_log"]

# Byte code makes every started command faster; an environment that switches it off would slow hundreds of them.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)

# Tests that were started in the background have these ignored, and so has every program that they start.
for number in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT):
    if signal.getsignal(number) is signal.SIG_IGN:
        signal.signal(number, signal.SIG_DFL)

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


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    """Tests with the mark `alone("NAME")` share something of this machine: one of them runs at a time, and meanwhile no
    fixture of another is made or taken away."""
    names = sorted({str(mark.args[0]) for mark in item.iter_markers("alone")})
    with ExitStack() as held:
        for name in names:
            lock = held.enter_context(open(Path(tempfile.gettempdir()) / f"manor-tests.{name}.lock", "w"))
            fcntl.flock(lock, fcntl.LOCK_EX)
        return (yield)


def pytest_itemcollected(item: pytest.Item) -> None:
    """A test that uses one of these fixtures starts containers, so it is a system test."""
    if {"machine", "containers", "tiny", "users_project"}.intersection(item.fixturenames):
        item.add_marker("system")


@pytest.hookimpl(trylast=True)  # after `-m` and `-k` have deselected tests
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Each worker begins with an equal part of the list, so each part begins with its share of the longest tests.

    Those that exclude each other come to one worker, or the others would wait for it.
    """
    alone = {item: str(mark.args[0]) for item in items if (mark := item.get_closest_marker("alone")) is not None}
    longest = [item for item in items if item.get_closest_marker("longest") is not None]
    groups: dict[str, list[pytest.Item]] = {alone.get(item, item.nodeid): [] for item in longest}
    others: list[pytest.Item] = []
    for item in items:
        groups.get(alone.get(item, item.nodeid), others).append(item)
    workers = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
    parts: list[list[pytest.Item]] = [[] for _ in range(workers)]
    for group in sorted(groups.values(), key=len, reverse=True):
        min(parts, key=len).extend(group)
    left = len(items)
    for number, part in enumerate(parts):
        missing = max(0, left // (workers - number) - len(part))
        part += others[:missing]
        del others[:missing]
        left -= len(part)
    items[:] = [item for part in parts for item in part] + others
