"""Choose the lines of a failed program's output to show. Its exit status has decided that it failed."""

from __future__ import annotations

import re
from typing import Final

from manor.config.errors import visible

_LINE_CHARACTERS_MAX: Final = 300
# Warnings, hints and closing summaries, which would take the place of the cause.
_NOT_A_CAUSE: Final = r"""(?x)
      (\S+:\ )?(?i:(warning|notice|hint|detail):|\[warn(ing)?\])
    | \t                                                  # libpq's hints
    | \*\*\ |(Shared\ c|C)onnection\ to\ \S+\ closed\.    # ssh
    | rsync\ (error|warning):\ .*\(code\ \d+\)|file\ has\ vanished:
    | tar:\ (Exiting\ with\ failure|Error\ is\ not\ recoverable|Ignoring\ unknown|Removing\ leading)
    | tar:\ .*:\ (socket\ ignored$|(implausibly\ old\ )?time\ stamp\ )
"""


def first_errors(output: str | bytes, count: int = 1) -> str:
    """Return the first errors as one line, for a program that goes on after an error. Empty without output."""
    return "; ".join(map(without_middle, error_lines(output)[:count]))


def last_errors(output: str | bytes, count: int = 1) -> str:
    """Return the last errors as one line, for a program that stops at an error. Empty without output."""
    return "; ".join(map(without_middle, error_lines(output)[-count:]))


def without_middle(line: str, most: int = _LINE_CHARACTERS_MAX) -> str:
    """Return a short, printable line. A message ends with its cause, after a path or command of any length."""
    line = line.strip().replace("\t", " ")
    if len(line) > most:
        line = f"{line[: most // 2]}…{line[-(most // 2) :]}"
    return visible(line)


def error_lines(output: str | bytes) -> list[str]:
    """Return the lines that may name the cause, or all lines if there is none."""
    if isinstance(output, bytes):
        output = output.decode(errors="replace")
    lines = [line for line in output.splitlines() if line.strip()]
    return [line for line in lines if not re.match(_NOT_A_CAUSE, line)] or lines
