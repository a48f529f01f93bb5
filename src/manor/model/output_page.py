"""The response of `GET /v1/logs/output/ROLE`, and the line filter that the server and `manor logs` share."""

from __future__ import annotations

import re
from collections import deque
from typing import Final

import msgspec

from manor.model.log_patterns import compile_pattern
from manor.model.names import name_instance
from manor.model.schedule import ENTRY_SUFFIX

LINES_MAX: Final = 10_000  # in one response
CONTEXT_MAX: Final = 100

# ECMA-48: control sequences (colours, cursor movement), operating system commands (titles, links), short escapes.
ESCAPE_SEQUENCE: Final = re.compile(r"\x1b(?:\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b\n]*(?:\x07|\x1b\\)|[ -/]*[0-~])")
CONTROL_CHARACTER: Final = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")
_COLOUR: Final = re.compile(r"(\x1b\[[0-9;:]*m)")
# lithos logs what happens to a container in this format.
_MARKER: Final = re.compile(r'(?P<before>(\S+ )?----- [^"]*")(?P<name>[^"]+)(?P<after>".* -----)')


def printable(text: str, *, colour: bool = False) -> str:
    """Make a program's output safe for a terminal: remove escape sequences, optionally except colours."""
    if colour and len(parts := _COLOUR.split(text)) > 1:
        return "".join(part if index % 2 else printable(part) for index, part in enumerate(parts)) + "\x1b[0m"
    return CONTROL_CHARACTER.sub("�", ESCAPE_SEQUENCE.sub("", text).replace("\a", ""))


class OutputLine(msgspec.Struct, frozen=True, omit_defaults=True):
    """One line of container output, without its line ending.

    Attributes:
        at: ms since 1970.
        context: the line does not match `grep` but is near one that does.
        follows_gap: lines were left out between the last match's context and this line.
        partial: the instance's next line continues this one, which is very long or has no newline yet.
    """

    at: int
    instance: str
    text: str
    context: bool = False
    partial: bool = False
    follows_gap: bool = False

    @property
    def shown(self) -> str:
        """The text as one plain row that is safe to print."""
        return printable(self.text.strip("\r").replace("\r", " "))

    def for_display(self) -> OutputLine:
        """Return the line with the instance's name as users see it, also in lithos' own markers."""
        name = name_instance(self.instance)
        marker = _MARKER.fullmatch(self.text)
        text = self.text
        # The name of a job's run ends with its pid.
        if marker is not None and marker["name"].startswith(self.instance):
            text = marker["before"] + name + marker["after"]
        return msgspec.structs.replace(self, instance=name, text=text)


class OutputPage(msgspec.Struct, frozen=True):
    """One page of a role's output on one node.

    Attributes:
        next: the cursor; pass it as `after` to continue.
        truncated: older matching lines were left out because of `last`.
        more: the next page is available now.
        warnings: why lines may be missing or repeated.
        instances: all of the role's logs on this node.
        filtered: always true; see `protocol_1.py`.
    """

    lines: list[OutputLine]
    next: str
    truncated: bool = False
    more: bool = False
    warnings: list[str] = []
    instances: list[str] = []
    filtered: bool = False


class OutputQuery(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Which lines are wanted. Times are ms since 1970; `last=None` means all, oldest first."""

    process: str = ""
    instance: str = ""
    since: int = 0
    until: int = 0
    grep: str = ""
    # `grep` is a regular expression instead of plain text.
    regex: bool = False
    ignore_case: bool = False
    context: int = 0
    last: int | None = None
    per_instance: bool = False  # `last` counts the lines of each instance, together with those that it has replaced
    is_service: bool = False  # `process` names a service, even if it looks like another one's entry

    def selects(self, instance: str) -> bool:
        """Return whether the log `SANDBOX/NAME` is wanted.

        The process `web` includes `web-a`, `web-b` and `cmd.web`. So a service `web-a` does not include `web-a`.
        `web.0` includes `web-a.0` and `web-b.0`.
        """
        name = instance.partition("/")[2]
        if self.is_service and name.rpartition(".")[0] == self.process and re.search(f"{ENTRY_SUFFIX}$", self.process):
            return False
        if self.instance not in ("", instance, name, name_instance(name)):
            return False
        if not self.is_service and self.process == name_instance(name):
            return True
        pattern = rf"(cmd\.)?{re.escape(self.process)}({ENTRY_SUFFIX})?(\.[0-9]+)?"
        return not self.process or re.fullmatch(pattern, name) is not None

    def matches(self, text: str) -> bool:
        """Return whether the text, as a terminal would show it, contains `grep`. Raises BadPattern."""
        if "\x1b" in text:
            text = ESCAPE_SEQUENCE.sub("", text)
        if self.regex:
            return compile_pattern(self.grep, self.ignore_case)(text.replace("\r", "\n"))
        return self.grep.casefold() in text.casefold() if self.ignore_case else self.grep in text


class LineFilter:
    """Applies `grep` and `context` to the lines of one instance."""

    def __init__(self, query: OutputQuery) -> None:
        self._query = query
        self._before: deque[OutputLine] = deque(maxlen=query.context + 1)  # one more for a partial line
        self._after = 0
        self._unfinished = ""  # the previous piece of this line: a match may span both
        self._in_match = False
        # This counts the lines since the last one that was returned, if there is one.
        self._held: int | None = None

    def feed(self, line: OutputLine) -> list[OutputLine]:
        """Return the lines to show now that this one has been read."""
        query, unfinished = self._query, self._unfinished
        if not query.grep:
            return [line]
        self._unfinished = line.text if line.partial else ""
        if self._in_match or query.matches(unfinished + line.text):
            pieces = [self._before.pop(), line] if unfinished and self._before else [line]
            before = list(self._before)[-query.context :] if query.context else []
            self._before.clear()
            self._after, self._in_match = query.context, line.partial
            first, *rest = *(msgspec.structs.replace(earlier, context=True) for earlier in before), *pieces
            follows_gap = bool(query.context) and (self._held or 0) > len(rest)
            self._held = 0
            return [msgspec.structs.replace(first, follows_gap=follows_gap), *rest]
        if self._after:
            self._after -= 1
            return [msgspec.structs.replace(line, context=True)]
        self._before.append(line)
        if self._held is not None:
            self._held += 1
        return []
