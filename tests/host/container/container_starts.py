"""A test helper that launches containers using the host's /usr."""

from __future__ import annotations

import itertools
import os
import signal
from pathlib import Path
from typing import Unpack

from manor.host.container.launch import Container, LaunchOptions, launch
from manor.host.container.plan import Mount, Plan

USR: Mount = ("read-only", ("/usr", ""), "/usr", 0, 0)
ENVIRONMENT = ("PATH=/usr/bin", "LANG=C.UTF-8")


class Containers:
    """Starts programs in containers; what they say is in `said` afterwards."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.root = directory / "root"
        self.said = b""
        self._numbers = itertools.count()
        self._running: list[Container] = []
        for name in ("proc", "dev", "sys", "usr", "tmp", "etc", "data", "run"):
            (self.root / name).mkdir(parents=True)
        for name in ("bin", "sbin", "lib", "lib64"):
            (self.root / name).symlink_to(f"usr/{name}")

    def plan(self, *words: str, **fields: Unpack[Plan]) -> Plan:
        first: Mount = ("read-only", (str(self.root), ""), "/", 0, 0)
        mounts = (first, USR, *fields.get("mounts", ()))
        return {"argv": words, "environment": ENVIRONMENT, **fields, "mounts": mounts}

    def start(self, plan: Plan, around: LaunchOptions | None = None, stdin: int | None = None) -> Container:
        self.output = self.directory / f"output.{next(self._numbers)}"
        with open(self.output, "ab") as output:
            started = launch(plan, (stdin, output.fileno(), output.fileno()), around or LaunchOptions())
        self._running.append(started)
        return started

    def wait(self, started: Container) -> int:
        """Its exit status."""
        self._running.remove(started)
        os.close(started.pidfd)
        status = os.waitstatus_to_exitcode(os.waitpid(started.pid, 0)[1])
        self.said = self.output.read_bytes()
        return status

    def run(self, *words: str, **fields: Unpack[Plan]) -> tuple[int, str]:
        """Exit status and output."""
        status = self.wait(self.start(self.plan(*words, **fields)))
        return status, self.said.decode()

    def python(self, program: str, **fields: Unpack[Plan]) -> str:
        """What a program in Python prints; it must succeed."""
        status, said = self.run("/usr/bin/python3", "-c", program, **fields)
        assert status == 0, said
        return said

    def end_all(self) -> None:
        for started in self._running[:]:
            signal.pidfd_send_signal(started.pidfd, signal.SIGKILL)
            self.wait(started)
