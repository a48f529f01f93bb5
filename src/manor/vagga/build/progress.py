"""Show the output of parallel builds: prefixed lines, or on a terminal one status line per container."""

from __future__ import annotations

import os
import sys
import time
from collections import deque
from collections.abc import Sequence
from typing import Final

from manor.vagga.activity import Activity
from manor.vagga.errors import label_of, notice

LAST_LINES: Final = 50  # shown when a build fails
SHOWN_CHARACTERS: Final = 400
NOTICE: Final = "vagga: "  # lines with this prefix stay on the screen

# Source: ECMA-48 (CPL, ED); xterm's private mode 7, without which a long line would take two.
_BACK_OVER: Final = "\x1b[{}F"
_CLEAR_BELOW: Final = "\x1b[J"
_NO_WRAPPING, _WRAPPING = "\x1b[?7l", "\x1b[?7h"


class Progress:
    """The progress display. With `several` builds, lines are labelled with the container's name."""

    def __init__(self, *, several: bool) -> None:
        self._several = several
        self._redraws = several and os.isatty(2)
        self._said: dict[str, deque[str]] = {}
        self._busy: dict[str, tuple[str, str]] = {}  # builder -> its step, the last line of that
        self._began_at: dict[str, float] = {}  # of the steps of labelled builds
        self._drawn = 0

    def say(self, name: str, lines: Sequence[bytes]) -> None:
        """Show complete lines, given without their line endings."""
        label = label_of(name) or name
        texts = [line.decode(errors="replace").rstrip("\r") for line in lines]
        self._said.setdefault(name, deque(maxlen=LAST_LINES)).extend(texts)
        if not self._redraws:
            prefix = f"[{label}] ".encode() if self._several else b""
            sys.stderr.buffer.write(b"".join(prefix + line + b"\n" for line in lines))
            sys.stderr.flush()
            return
        step, last = self._busy.get(name, (label, ""))
        notices = (NOTICE, notice(""))
        for text in texts:
            if Activity.parse(text, [label]):
                step, last = text, ""
                self._began_at[name] = time.monotonic()
            elif text.startswith(f"{name} "):
                step, last = text, ""
            elif text.strip() and not text.startswith(notices):
                last = text.rpartition("\r")[2]
        self._busy[name] = (step, last)
        self._draw([text for text in texts if text.startswith(notices)])

    def tick(self) -> None:
        """Bring the seconds of the steps up to date."""
        if self._began_at:
            self._draw([])

    def end(self, name: str, *, failed: bool) -> None:
        """Remove a finished build's status line; after a failure, show its last output."""
        if self._redraws:
            self._busy.pop(name, None)
            self._began_at.pop(name, None)
            said = self._said.pop(name, ())
            self._draw([f"[{label_of(name) or name}] {text}" for text in said] if failed else [])

    def repeat(self, name: str) -> None:
        """Show a failed build's last output once more, if that of others may have buried it."""
        if not self._redraws and len(self._said) > 1 and name in self._said:
            self.say(name, [text.encode() for text in self._said[name]])

    def _draw(self, staying: Sequence[str]) -> None:
        back = _BACK_OVER.format(self._drawn) + _CLEAR_BELOW if self._drawn else ""
        kept = "".join(f"{text}\n" for text in staying)
        lines = "".join(f"{self._status_line(name)}\n" for name in self._busy)
        sys.stderr.write(f"{back}{kept}{_NO_WRAPPING}{lines}{_WRAPPING}")
        sys.stderr.flush()
        self._drawn = len(self._busy)

    def _status_line(self, name: str) -> str:
        step, last = self._busy[name]
        if name in self._began_at:
            step += f" ({int(time.monotonic() - self._began_at[name])} s)"
        return _printable(f"{step}  {last}")


def _printable(text: str) -> str:
    """Replace control characters."""
    return "".join(character if character.isprintable() else " " for character in text[:SHOWN_CHARACTERS]).rstrip()
