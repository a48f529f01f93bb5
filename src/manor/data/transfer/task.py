"""Run a function in a child process, so that the worker goes on reporting, and can stop it with all that it started."""

from __future__ import annotations

import traceback
from collections.abc import Callable

import msgspec

from manor.host.kernel.forked_call import ForkedCall
from manor.model.volumes.operation import Progress


class Task(ForkedCall):
    def __init__(self, function: Callable[[], Progress | None]) -> None:
        super().__init__(lambda: msgspec.json.encode(_call(function)))

    def result(self) -> Progress | None:
        """Return the task's result, or None while it runs."""
        output = self.output()
        if output is None:
            return None
        return msgspec.json.decode(output, type=Progress) if output else Progress(error="its process was killed")


def _call(function: Callable[[], Progress | None]) -> Progress:
    try:
        return function() or Progress()
    except Exception as error:
        traceback.print_exc()
        return Progress(error=str(error).encode(errors="replace").decode()[:1000] or type(error).__name__)
