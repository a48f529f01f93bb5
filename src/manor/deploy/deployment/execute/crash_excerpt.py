"""Choose the lines of a program's output that explain its crash. Pure.

Python prints the cause after the stack trace, and most other languages before it. Either way it is next to the trace,
and more output may follow, such as that of the package manager that started the program.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Sequence
from typing import Final

CAUSES_MAX: Final = 5  # of chained exceptions
_ENDING_LINES: Final = 4  # are kept beside the causes
_TRACE_LINES_MIN: Final = 2
_TRACE_LINE: Final = re.compile(
    r"""
      \s+\S.*                                   # Python, Node, Java, .NET, Ruby, Rust; Go's file names
    | [\W_]*                                    # blank, or only punctuation
    | \#\d+\ .*                                 # PHP
    | (PHP\ )?Stack\ trace: | Traceback\ \(.*\): | stack\ backtrace:
    | goroutine\ \d+\ .*: | created\ by\ .* | \[signal\ .*\] | [\w./*()\[\]-]+\([^()]*\)    # Go
    | \S+:\d+:in\ [`'][^']*'                    # Ruby on Rails
    """,
    re.VERBOSE,
)
_NAMES_CAUSE: Final = re.compile(r"(Error|Exception)( \[\w+\])?:|^panic: |\b(FATAL|[Ff]atal error)\b|\[emerg\]")


def choose_lines(lines: Sequence[str], limit: int) -> list[int]:
    """Return the indexes of at most `limit` lines, in order: the causes, where they were raised, and the end."""
    is_trace = [_TRACE_LINE.fullmatch(line) is not None and not _NAMES_CAUSE.search(line) for line in lines]
    messages = [index for index in reversed(range(len(lines))) if not is_trace[index]]
    traces = _find_traces(lines, is_trace)
    neighbours = {index for trace in traces for index in (trace.start - 1, trace.stop)}
    causes = _distinct([index for index in messages if _NAMES_CAUSE.search(lines[index])], lines)
    if len(causes) > CAUSES_MAX:  # the first failure may have caused the others
        causes[CAUSES_MAX - 1 :] = causes[-1:]
    causes += _distinct([index for index in messages if index in neighbours], lines)
    causes = list(dict.fromkeys(causes))[: max(1, limit - _ENDING_LINES)]
    origins = _origin(lines, traces, causes[0]) if causes else []
    ending = messages[:1]
    others = [index for index in reversed(range(len(lines))) if lines[index].strip()]
    return sorted(list(dict.fromkeys([*causes, *ending, *origins, *messages, *others]))[:limit])


def _find_traces(lines: Sequence[str], is_trace: Sequence[bool]) -> list[range]:
    traces = []
    for is_match, group in itertools.groupby(range(len(lines)), is_trace.__getitem__):
        indexes = list(group)
        if is_match and sum(bool(lines[index].strip()) for index in indexes) >= _TRACE_LINES_MIN:
            traces.append(range(indexes[0], indexes[-1] + 1))
    return traces


def _distinct(indexes: Sequence[int], lines: Sequence[str]) -> list[int]:
    first: dict[str, int] = {}
    for index in indexes:
        first.setdefault(lines[index], index)
    return list(first.values())


def _origin(lines: Sequence[str], traces: Sequence[range], cause: int) -> list[int]:
    """Return the line of a trace that names the file in which a cause was raised."""
    for trace in traces:
        if trace.stop == cause and (frames := [index for index in trace if lines[index].startswith('  File "')]):
            return frames[-1:]
    following = next((trace for trace in traces if trace.start > cause), range(0))
    return [index for index in following if re.search(r":\d+|\.php\(\d+", lines[index])][:1]
