"""Show what a deployment's builds are doing, and for how long they have been at it."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Iterator
from typing import Final

import msgspec

from manor.config.errors import visible
from manor.image_delivery.progress import Display, QuietDisplay, is_live, show_row
from manor.vagga.activity import Activity

_TICK_S: Final = 0.5
_LOGGED_AFTER_S: Final = 1  # a log leaves out quicker steps, such as those from the cache
_LOGGED_EVERY_S: Final = 30
_OUTPUT_CHARACTERS: Final = 100


class _Step(msgspec.Struct):
    activity: Activity
    began_at: float
    logged_s: int | None = None


class BuildProgress:
    """The row `build`. A terminal has each build's step and the last output; a log gets a line for each slow step."""

    def __init__(self, display: Display, clock: Callable[[], float] = time.monotonic) -> None:
        self._display = display
        self._clock = clock
        self._steps: dict[str, _Step] = {}  # by label
        self._output = ""
        self._has_begun = False
        self._lock = threading.Lock()

    def show(self, line: str, activity: Activity | None) -> None:
        """Show a line of the builds' output, which may announce an activity."""
        with self._lock:
            if activity is not None:
                self._switch_to(activity)
            self._output = line[:_OUTPUT_CHARACTERS] if activity is None else ""
            if is_live(self._display):
                self._draw()
            elif not isinstance(self._display, QuietDisplay):
                show_row(self._display, "build", line)
            elif not self._has_begun:
                show_row(self._display, "build", "running")
            self._has_begun = True

    def tick(self) -> None:
        """Bring the seconds up to date."""
        with self._lock:
            if self._steps and is_live(self._display):
                self._draw()
                return
            for step in self._steps.values():
                if step.logged_s is None or self._seconds(step) >= step.logged_s + _LOGGED_EVERY_S:
                    self._log(step)

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Tick during the block."""
        has_ended = threading.Event()

        def keep_ticking() -> None:
            with contextlib.suppress(OSError):  # the output is closed, which the next line of the build reports
                while not has_ended.wait(_TICK_S):
                    self.tick()

        threading.Thread(target=keep_ticking, name="build-seconds", daemon=True).start()
        try:
            yield
        finally:
            has_ended.set()
            with self._lock:
                self._steps.clear()

    def _switch_to(self, activity: Activity) -> None:
        previous = self._steps.get(activity.label)
        if previous is not None and not is_live(self._display):
            self._log(previous)
        if activity.text is None:
            self._steps.pop(activity.label, None)
        else:
            self._steps[activity.label] = _Step(activity, self._clock())

    def _draw(self) -> None:
        lines = [*map(self._describe, self._steps.values()), self._output]
        show_row(self._display, "build", "\n".join(filter(None, lines)) or "running")

    def _log(self, step: _Step) -> None:
        seconds = self._seconds(step)
        if seconds >= _LOGGED_AFTER_S and seconds != step.logged_s:
            step.logged_s = seconds
            show_row(self._display, "build", self._describe(step))

    def _describe(self, step: _Step) -> str:
        return f"{visible(str(step.activity))} ({self._seconds(step)} s)"

    def _seconds(self, step: _Step) -> int:
        return int(self._clock() - step.began_at)
