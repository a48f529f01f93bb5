"""A pytest plugin that records failures in $STAGE_FAILURE_LOG and skips in $STAGE_SKIP_LOG, for scripts/run-stages."""

import os
from pathlib import Path

_CAUSE_LINES_MAX = 8
_LINE_CHARACTERS_MAX = 300


def pytest_configure(config):
    # Removed from the environment, because xdist's workers would record each failure a second time.
    if path := os.environ.pop("STAGE_FAILURE_LOG", None):
        config.pluginmanager.register(_FailureLog(path))
    if path := os.environ.pop("STAGE_SKIP_LOG", None):
        config.pluginmanager.register(_SkipLog(path))


def record_failure(name, cause):
    """Record the failure of a stage that runs without pytest."""
    if path := os.environ.get("STAGE_FAILURE_LOG"):
        _append_failure(path, name, cause)


class _SkipLog:
    def __init__(self, path):
        self._path = path

    def pytest_runtest_logreport(self, report):
        if report.skipped and not hasattr(report, "wasxfail"):
            reason = report.longrepr[2].removeprefix("Skipped: ")
            with open(self._path, "a", errors="backslashreplace") as log:
                print(f"skipped in {report.fspath}: {reason}", file=log)

    pytest_collectreport = pytest_runtest_logreport


class _FailureLog:
    """Also keeps a file with the latest test's name, which remains only if pytest dies, whatever its exit status."""

    def __init__(self, path):
        self._path = path
        self._latest = Path(f"{path}.running-{os.getpid()}")
        self._has_quit = False

    def pytest_runtest_logstart(self, nodeid):
        self._latest.write_text(f"{nodeid}\n    pytest died after this test began\n", errors="backslashreplace")

    def pytest_keyboard_interrupt(self, excinfo):
        self._has_quit = getattr(excinfo.value, "returncode", None) == 0  # `pytest.exit`

    def pytest_unconfigure(self):
        if not self._has_quit:
            self._latest.unlink(missing_ok=True)

    def pytest_runtest_logreport(self, report):
        if report.failed:
            crash = getattr(report.longrepr, "reprcrash", None)
            _append_failure(self._path, report.nodeid, crash.message if crash else report.longreprtext)

    pytest_collectreport = pytest_runtest_logreport


def _append_failure(path, name, cause):
    with open(path, "a", errors="backslashreplace") as log:
        print(name, *_shortened(cause), sep="\n    ", file=log)


def _shortened(message):
    """Return both ends of a long message: it often quotes a command's output, which ends with the error."""
    lines = [line[:_LINE_CHARACTERS_MAX] for line in message.splitlines() if line.strip()]
    if len(lines) > _CAUSE_LINES_MAX:
        lines[2 : 3 - _CAUSE_LINES_MAX] = ["..."]
    return lines
