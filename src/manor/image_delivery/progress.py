"""Progress output of setup, push and deploy: a live table on a terminal, lines in a pipe, or JSON."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Mapping
from typing import Any, Final, Protocol

from manor.config.findings import FindingLine, is_warning, print_line
from manor.config.prompt import BEFORE_QUESTION

PERCENT_STEP: Final = 25  # smaller changes are not printed to a pipe


class Display(Protocol):
    def say(self, text: str) -> None:
        """Show a general message."""

    def node(self, name: str, state: str, percent: int | None = None, error: str = "") -> None:
        """Show a node's state or progress."""

    def done(self, summary: Mapping[str, Any]) -> None:
        """Show the final result."""

    def close(self) -> None:
        """Restore the terminal."""


def open_display(*, as_json: bool, reword: Callable[[str], str] = str) -> Display:
    """Return the display for standard output. `reword` changes each message for people, and none in JSON."""
    if as_json:
        return JsonDisplay()
    return TerminalDisplay(reword=reword) if sys.stdout.isatty() else LinesDisplay(reword=reword)


def format_state(state: str, percent: int | None, error: str) -> str:
    """`waiting`, `40 %`, `verifying`, `ready`, `failed: reason`"""
    if state == "sending" and percent is not None:
        return f"{percent} %"
    return f"{state}: {error}" if error else state


class LinesDisplay:
    """For pipes and logs."""

    def __init__(self, *, reword: Callable[[str], str] = str) -> None:
        self._reword = reword
        self._shown: dict[str, str] = {}

    def say(self, text: str) -> None:
        print_line(self._reword(text))

    def node(self, name: str, state: str, percent: int | None = None, error: str = "") -> None:
        if percent is not None:
            percent -= percent % PERCENT_STEP
        text = format_state(state, percent, error)
        if self._shown.get(name) != text:
            self._shown[name] = text
            self.say(f"{name}: {text}")

    def done(self, summary: Mapping[str, Any]) -> None:
        pass  # already printed

    def close(self) -> None:
        pass


class JsonDisplay:
    """One JSON object per line, for scripts."""

    def say(self, text: str) -> None:
        self._print({"event": "message", "text": text} | (text.fields if isinstance(text, FindingLine) else {}))

    def node(self, name: str, state: str, percent: int | None = None, error: str = "") -> None:
        record: dict[str, Any] = {"event": "node", "node": name, "state": state}
        if percent is not None:
            record["percent"] = percent
        if error:
            record["error"] = error
        self._print(record)

    def done(self, summary: Mapping[str, Any]) -> None:
        self._print({"event": "done", **summary})

    def close(self) -> None:
        pass

    def _print(self, record: Mapping[str, Any]) -> None:
        print(f"{json.dumps(record)}\n", end="", flush=True)  # in one write: several threads print


class TerminalDisplay:
    """One line per node, redrawn on each change. After a question, new lines begin below the answer."""

    def __init__(self, *, reword: Callable[[str], str] = str) -> None:
        self._reword = reword
        self._start()

    def _start(self) -> None:
        from rich.console import Console
        from rich.live import Live  # imported late: it takes 50 ms

        self._rows: dict[str, str] = {}
        # Whatever the command prints meanwhile passes through this console too.
        console = Console(markup=False, emoji=False, highlight=False)
        self._shows_stderr = sys.stderr.isatty()
        self._live = Live(console=console, auto_refresh=False, redirect_stderr=self._shows_stderr)
        self._live.start()
        self._is_interrupted = False
        BEFORE_QUESTION.append(self._make_way)

    def _make_way(self) -> None:
        self.close()
        self._is_interrupted = True

    def say(self, text: str) -> None:
        if is_warning(text) and not self._shows_stderr:
            print_line(self._reword(text))
        else:
            self._live.console.print(self._reword(text), soft_wrap=True)  # commands stay copyable

    def node(self, name: str, state: str, percent: int | None = None, error: str = "") -> None:
        from rich.table import Table

        if self._is_interrupted:
            self._start()
        self._rows[name] = format_state(state, percent, error)
        table = Table(box=None, show_header=False)
        for row in list(self._rows.items()):  # another thread may add one
            table.add_row(*row)
        self._live.update(table, refresh=True)

    def done(self, summary: Mapping[str, Any]) -> None:
        pass  # the table shows it

    def close(self) -> None:
        self._live.stop()
        self._is_interrupted = False
        if self._make_way in BEFORE_QUESTION:
            BEFORE_QUESTION.remove(self._make_way)


class QuietDisplay:
    """Passes on messages and failures, but not the progress of single nodes. See `say_detail` and `show_row`."""

    def __init__(self, inner: Display) -> None:
        self.inner = inner
        self.said_once: set[str] = set()

    def say(self, text: str) -> None:
        self.inner.say(text)

    def node(self, name: str, state: str, percent: int | None = None, error: str = "") -> None:
        if error:
            self.inner.node(name, state, percent, error)

    def done(self, summary: Mapping[str, Any]) -> None:
        self.inner.done(summary)

    def close(self) -> None:
        self.inner.close()


def say_detail(display: Display, text: str) -> None:
    """Show a message, unless the display is quiet."""
    if not isinstance(display, QuietDisplay):
        display.say(text)


def say_once(display: Display, text: str) -> None:
    """Show a message. A quiet display does not repeat it."""
    if isinstance(display, QuietDisplay):
        if text in display.said_once:
            return
        display.said_once.add(text)
    display.say(text)


def show_row(display: Display, name: str, state: str) -> None:
    """Show a state, even if the display is quiet."""
    (display.inner if isinstance(display, QuietDisplay) else display).node(name, state)


def is_live(display: Display) -> bool:
    """Return whether a row's next state replaces its last one, as on a terminal."""
    return isinstance(display.inner if isinstance(display, QuietDisplay) else display, TerminalDisplay)


def show_transient(display: Display, name: str, state: str) -> None:
    """Show a state only on a terminal, where the next one replaces it."""
    if is_live(display):
        show_row(display, name, state)


def show_step(display: Display, name: str, state: str) -> None:
    """Show a state that stands in for the details which a quiet display leaves out."""
    if isinstance(display, QuietDisplay):
        display.inner.node(name, state)


def end_rows(display: Display, states: Mapping[str, str] = {}) -> None:
    """End a quiet display's live rows with these states, so that further messages appear below them."""
    if isinstance(display, QuietDisplay):
        for name, state in states.items() if isinstance(display.inner, TerminalDisplay) else ():
            display.inner.node(name, state)
        display.close()


def show_results(display: Display, results: Mapping[str, str]) -> None:
    """End a quiet display's rows, and show results below them. Other displays have them in their rows."""
    end_rows(display, dict.fromkeys(results, "done"))
    for name, text in results.items() if isinstance(display, QuietDisplay) else ():
        display.say(f"{name}: {text}")
