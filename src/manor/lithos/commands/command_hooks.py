"""The hooks of a job or one-off container, which lithos_cmd runs itself."""

from __future__ import annotations

import sys
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from manor.config.polling import wait_for
from manor.host.container.accounts import UnknownAccount
from manor.host.kernel.process import is_alive
from manor.host.lithos_files.container import Hook
from manor.host.lithos_files.state import Record
from manor.lithos.instance.container_exec import ANSWER_BYTES_MAX
from manor.lithos.instance.hook_exec import (
    EXITS_WITHIN_S,
    describe_result,
    may_be_cut_short,
    start_hook,
    start_logged_hook,
)
from manor.lithos.instance.own_variables import container_sets_variable

POLL_S: Final = 0.02


class HookThread(threading.Thread):
    """Runs hooks in order, up to the first that fails. One that the container's exit cuts short has not failed."""

    def __init__(self, stage: str, hooks: Sequence[Hook], record: Record, files: Path) -> None:
        super().__init__(daemon=True)
        self.has_failed = False
        self._stage = stage
        self._hooks = hooks
        self._record = record
        self._files = files

    def run(self) -> None:
        for hook in self._hooks:
            result = self._execute(hook)
            if failure := describe_result(hook, result):
                self.has_failed = not (may_be_cut_short(result) and self._container_exits())
                if self.has_failed:
                    print(f"{self._stage} hook {failure}", file=sys.stderr)
                return

    def _execute(self, hook: Hook) -> bytes | Exception:
        init_pid = self._record.init_pid
        try:
            keeps_home = container_sets_variable(self._record, "HOME")
            if self._record.output is None:
                connection = start_hook(hook, self._files, Path(f"/proc/{init_pid}/root"), 2, keeps_home=keeps_home)
            else:
                connection = start_logged_hook(hook, self._files, init_pid, keeps_home=keeps_home)
            with connection:
                connection.setblocking(True)
                return connection.recv(ANSWER_BYTES_MAX)
        except (OSError, UnknownAccount) as error:
            return error

    def _container_exits(self) -> bool:
        init = self._record.init_pid, self._record.init_start_time
        return bool(wait_for(lambda: not is_alive(*init), EXITS_WITHIN_S, POLL_S))
