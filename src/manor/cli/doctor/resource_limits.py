"""Check that containers' CPU, memory and process limits take effect.

A controller that the kernel offers is not enough: on cgroup v2, systemd must also have enabled it for lithos' slice.
"""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from manor.config.errors import ManorError
from manor.config.findings import Finding, Severity
from manor.config.polling import polls
from manor.host.kernel import cgroups

CONTROLLERS: Final = ("cpu", "memory", "pids")
MASTER_CONFIG: Final = Path("/etc/lithos/master.yaml")
THROTTLED_WITHIN_S: Final = 10.0
UNIT_SETTINGS: Final = {"cpu": "CPUWeight=100", "memory": "MemoryAccounting=yes", "pids": "TasksAccounting=yes"}


def check_cgroups() -> Iterator[Finding]:
    try:
        severity, message, remedy = _check(cgroups.layout(), _lithos_cgroup())
    except OSError as error:
        severity, message, remedy = Severity.WARNING, f"cannot test container limits: {error}", ""
    yield Finding(severity, message, "control groups", remedy)


def _check(layout: cgroups.Layout, parent: str) -> tuple[Severity, str, str]:
    kind = layout.kind.name.lower()
    missing = [name for name in CONTROLLERS if name not in layout.controllers]
    if missing:
        return Severity.WARNING, f"{kind}, without {', '.join(missing)}: these container limits have no effect", ""
    summary = f"{kind}, with {', '.join(CONTROLLERS)}"
    directory = layout.controllers["cpu"] / parent
    # The cgroup is missing if lithos does not run on this machine.
    if not directory.is_dir():
        return Severity.PASSED, summary, ""
    if layout.kind is cgroups.Kind.V2:
        enabled = (directory / "cgroup.controllers").read_text().split()
        missing = [name for name in CONTROLLERS if name not in enabled]
        if missing:
            remedy = f"set {' and '.join(UNIT_SETTINGS[name] for name in missing)} in lithos.service"
            return Severity.WARNING, f"{', '.join(missing)} limits have no effect: not enabled in {parent}", remedy
    if os.geteuid() != 0:
        return Severity.PASSED, summary, ""
    if not _quota_throttles(layout, f"{parent}/manor-doctor.{os.getpid()}"):
        return Severity.WARNING, "`cpu-quota` did not throttle a test process", "the kernel needs CONFIG_CFS_BANDWIDTH"
    return Severity.PASSED, f"{summary}; a CPU quota throttled a test process", ""


def _lithos_cgroup() -> str:
    from manor.lithos.process_config import read_master

    # Reading fails if this machine is not a node, or for a reason that lithos_check reports.
    with contextlib.suppress(ManorError, OSError):
        return read_master(MASTER_CONFIG).value.cgroup_name
    return "lithos.slice"


def _quota_throttles(layout: cgroups.Layout, path: str) -> bool:
    """Run a busy loop under a CPU quota, in a temporary cgroup that is set up like a container's."""
    with contextlib.ExitStack() as cleanup:
        (group,) = cgroups.make(path, ["cpu"], at=layout)
        cleanup.callback(cgroups.remove, path, at=layout)
        if cgroups.limit(path, cgroups.Limits(cpu_quota=0.01), at=layout):
            return False
        busy = cleanup.enter_context(subprocess.Popen(["sh", "-c", "while kill -0 $PPID; do :; done"]))
        cleanup.callback(busy.kill)
        cgroups.join(path, ["cpu"], busy.pid, at=layout)
        for _ in polls(THROTTLED_WITHIN_S, 0.05):
            if re.search(r"^nr_throttled [1-9]", (group / "cpu.stat").read_text(), re.MULTILINE):
                return True
    return False
