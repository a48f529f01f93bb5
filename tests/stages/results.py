"""A pytest plugin that remembers each test's result, so that a stage can be resumed, or run in parts."""

import hashlib
import os
import subprocess
import time
from pathlib import Path

import pytest

from tests.stages.inputs import Checkout
from tests.stages.selection import keep_only, traits

DIRECTORY = ".nightly"
OLDEST = "oldest"  # in a stage's directory: a file that is as old as the stage's oldest result
_RUN_STAGES = Path(__file__).parents[2] / "scripts/run-stages"


def pytest_addoption(parser):
    add = parser.addoption
    add("--results", type=Path, metavar="DIRECTORY", help="repeat no test that has passed on the same inputs")
    add("--until", type=float, metavar="UNIX_TIME", help="start no test after this time; oldest results first")


def pytest_configure(config):
    if config.option.results:
        config.pluginmanager.register(_Results(config))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item):
    """Cancel the remembered passes of a test that fails, and those of its stages, however it was started."""
    report = yield
    if report.failed:
        results = item.config.option.results or item.config.rootpath / DIRECTORY
        for record in results.glob(f"*/{_record_name(item)}"):
            record.write_text("")
            subprocess.run([_RUN_STAGES, "--cancel", results, f"make {record.parent.name}"], check=True)
    return report


def _record_name(item):
    return hashlib.sha256(item.nodeid.encode()).hexdigest()[:24]


class _Results:
    """Keeps a file for each test. It has the time of the last result, and the digest of the inputs if that passed."""

    def __init__(self, config):
        self._config = config
        self._directory = config.option.results / (config.option.stage or "any")
        self._directory.mkdir(parents=True, exist_ok=True)
        self._checkout = Checkout(config.rootpath)
        self._digests = {}
        self._inputs = {}
        self._selected = []
        self._due = []
        self._is_postponed = False
        self._has_passed = True

    @pytest.hookimpl(wrapper=True)
    def pytest_collection_modifyitems(self, config, items):
        yield
        if not items:
            raise pytest.UsageError("no test is selected")
        self._selected = list(items)
        keep_only(config, items, self._is_due)
        self._due = list(items)
        if config.option.until:
            self._order_by_age(items)

    def _order_by_age(self, items):
        """A file's tests stay together, because they may share a cluster."""
        files = {}
        for item in items:
            files.setdefault(item.path, []).append(item)
        groups = [sorted(group, key=self._result_time) for group in files.values()]
        groups.sort(key=lambda group: self._result_time(group[0]))
        items[:] = [item for group in groups for item in group]

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self):
        until = self._config.option.until
        self._is_postponed = until is not None and time.time() > until
        self._has_passed = True
        if self._is_postponed:
            _leave_stage_unfinished()
            pytest.skip("the time is up")

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_makereport(self, item):
        report = yield
        self._has_passed &= report.passed
        if report.when == "teardown" and not self._is_postponed:
            self._record(item).write_text(self._digest(item) if self._has_passed else "")
        if report.when == "teardown" and report.failed:  # any test of the file may have spoilt a shared fixture
            self._forget(other for other in self._selected if other.path == item.path)
        return report

    def pytest_sessionfinish(self, session, exitstatus):
        edited = self._checkout.edited_meanwhile()
        if uncertain := [item for item in self._due if not edited.isdisjoint(self._inputs_of(item))]:
            self._forget(uncertain)
            _leave_stage_unfinished()
        if exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
            session.exitstatus = pytest.ExitCode.OK
        is_whole = self._config.args_source is not pytest.Config.ArgsSource.ARGS and not self._config.option.keyword
        if is_whole and not self._config.pluginmanager.has_plugin("dsession"):  # xdist's controller has no tests
            oldest = min(map(self._result_time, self._due), default=time.time())
            (self._directory / OLDEST).touch()
            os.utime(self._directory / OLDEST, (oldest, oldest))

    def _is_due(self, item):
        digest, record = self._digest(item), self._record(item)
        return not record.exists() or record.read_text() != digest

    def _forget(self, items):
        for record in filter(Path.exists, map(self._record, items)):
            record.write_text("")

    def _result_time(self, item):
        record = self._record(item)
        return record.stat().st_mtime if record.exists() else 0

    def _record(self, item):
        return self._directory / _record_name(item)

    def _digest(self, item):
        inputs = self._inputs_of(item)
        if inputs not in self._digests:
            self._digests[inputs] = self._checkout.digest(inputs)
        return self._digests[inputs]

    def _inputs_of(self, item):
        """A simulation runs in this process, so it depends only on what it imports."""
        path, markers = traits(item)
        is_in_process = "simulate" in markers and "system" not in markers
        if (path, is_in_process) not in self._inputs:
            checkout = self._checkout
            product = checkout.product
            if is_in_process:
                product = checkout.imported_source(path) | (product & {"requirements.lock"})
            self._inputs[path, is_in_process] = frozenset(product | checkout.test_code(path))
        return self._inputs[path, is_in_process]


def _leave_stage_unfinished():
    if path := os.environ.get("STAGE_UNFINISHED"):  # scripts/run-stages
        Path(path).touch()
