"""A pytest plugin that decides which tests run together, and in which order."""

import fcntl
import functools
import os
import re
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest
from xdist.scheduler import LoadScopeScheduling


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_protocol(item):
    """Tests marked `alone("NAME")` share something on this machine, so they take turns, also across checkouts."""
    names = sorted({str(mark.args[0]) for mark in item.iter_markers("alone")})
    with ExitStack() as held:
        for name in names:
            lock = held.enter_context(open(Path(tempfile.gettempdir()) / f"manor-tests.{name}.lock", "w"))
            fcntl.flock(lock, fcntl.LOCK_EX)
        return (yield)


def pytest_addoption(parser):
    parser.addoption("--whole-files", action="store_true", help="give each file of tests to one worker, longest first")


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config, log):
    if not config.option.whole_files:
        return None
    config.option.loadscopereorder = False
    return _WholeFiles(config, log)


class _WholeFiles(LoadScopeScheduling):
    """A second worker would boot a file's cluster again, or wait for its lock.

    `--dist loadgroup` is meant for this, but xdist 3.8 loses the groups with pytest 9.2.
    """

    def _split_scope(self, nodeid):
        return _group(self.config.rootpath / nodeid.partition("::")[0])


@functools.cache
def _group(path):
    """Files with the same `alone` mark are one group. This reads the source, as xdist's controller has no marks."""
    mark = re.search(r'mark\.alone\("(\w+)"\)', path.read_text())
    return mark[1] if mark else str(path)


@pytest.hookimpl(trylast=True)  # after `-m` and `-k` have deselected tests
def pytest_collection_modifyitems(config, items):
    if config.option.whole_files:
        _order_groups(items)
    else:
        _order_for_work_stealing(items)


def _order_groups(items):
    """Start the longest groups first, so that short ones fill the workers at the end. A group keeps its order."""
    groups = {}
    for item in items:
        groups.setdefault(_group(item.path), []).append(item)
    items[:] = [item for group in sorted(groups.values(), key=_expected_length, reverse=True) for item in group]


def _expected_length(group):
    """A test that takes minutes has a timeout of its own."""
    timeouts = [mark.args[0] for item in group if (mark := item.get_closest_marker("timeout")) and mark.args]
    return any(item.get_closest_marker("longest") for item in group), max(timeouts, default=0)


def _order_for_work_stealing(items):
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
