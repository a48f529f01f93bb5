"""Fetch the last output of a role's processes, to explain a failure."""

from __future__ import annotations

import contextlib
import itertools
import re
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final, TypeAlias
from urllib.parse import quote, urlencode

from manor.deploy.deployment.execute.crash_excerpt import choose_lines
from manor.host.kernel.threads import preload_msgspec_types
from manor.http.client import Client, ClientError
from manor.model.names import name_instance
from manor.model.output_page import OutputLine, OutputPage

NODES_AT_ONCE: Final = 16
LAST_LINES: Final = 10
_SEARCHED_LINES: Final = 500  # a stack trace may follow the cause
_SERVICES_MAX: Final = 3
_PAGES_MAX: Final = 20  # a busy node returns empty pages until its search is done
_START_MARKER: Final = re.compile(r'(\S+ )?----- Starting ".* -----')  # as lithos writes them to a log
_END_MARKER: Final = re.compile(r'(\S+ )?----- Process "(?P<ending>.*?)(, uptime \d+s)? -----')
_REFUSED_WRITE: Final = re.compile("read-only file system|unable to open database file", re.IGNORECASE)
_READ_ONLY_ADVICE: Final = (
    "If the service is `read_only`, give the directory that it writes to a volume, or a `tmpfs` for files that need"
    " not last."
)
_NUMBER: Final = re.compile(r"((?<=-[ab])-[0-9]+)?\.[0-9]+$")  # of an instance

_NodeLine: TypeAlias = tuple[str, OutputLine]


def read_output(agent: Client, role: str, node: str, **question: object) -> OutputPage:
    """Fetch one page of a role's output on a node. The keywords are the route's query parameters."""
    path = f"/v1/logs/output/{quote(role, safe='')}?{urlencode({'node': node, **question})}"
    return agent.get(path, OutputPage)


def without_repeated_runs(lines: Sequence[OutputLine], since_ms: int = 0) -> list[OutputLine]:
    """Keep each instance's last run; and the one before it, unless that ended in the same way.

    A rollback usually stops the run after a crash. Runs that ended before `since_ms` are left out: releases take
    turns at the same instance names.
    """
    runs: dict[str, list[list[OutputLine]]] = {}
    for line in lines:
        instance_runs = runs.setdefault(line.instance, [[]])
        if _START_MARKER.fullmatch(line.text):
            instance_runs.append([])
        else:
            instance_runs[-1].append(line)
    kept: list[OutputLine] = []
    for instance_runs in runs.values():
        last_runs = instance_runs[-2:]
        is_repeated = _has_ended(last_runs[-1]) and _ending(last_runs[0]) in (None, _ending(last_runs[-1]))
        for run in last_runs[-1:] if is_repeated else last_runs:
            if not _has_ended(run) or run[-1].at >= since_ms:
                kept += run
    return kept


def _has_ended(run: Sequence[OutputLine]) -> bool:
    return _ending(run) is not None


def _ending(run: Sequence[OutputLine]) -> str | None:
    """Return how a run has ended, if it has."""
    markers = filter(None, (_END_MARKER.fullmatch(line.text) for line in run))
    return next((marker["ending"] for marker in markers), None)


def process_log_lines(
    agent: Client, name: str, nodes: Iterable[str], processes: Iterable[str], since_ms: int = 0
) -> str:
    """Return the output that explains why a role's processes have failed, as indented lines. `""` stands for all."""

    def ask(place: tuple[str, str]) -> tuple[str, list[OutputLine]]:
        node, entry = place
        process = {"process": entry} if entry else {}
        position: dict[str, object] = {"last": _SEARCHED_LINES}
        lines: list[OutputLine] = []
        with contextlib.suppress(ClientError):
            for _ in range(_PAGES_MAX):
                page = read_output(agent, name, node, **position, **process)
                lines += page.lines
                if not page.more:
                    break
                position = {"after": page.next}
        return node, lines

    preload_msgspec_types()
    with ThreadPoolExecutor(NODES_AT_ONCE) as pool:
        logs = list(pool.map(ask, itertools.product(nodes, processes)))
    if not any(line.at >= since_ms for _, lines in logs for line in lines):
        since_ms = 0  # the failure came earlier, or this machine's clock is ahead
    node_lines = [(node, line) for node, lines in logs for line in without_repeated_runs(lines, since_ms)]
    node_lines.sort(key=lambda node_line: node_line[1].at)
    excerpts = [node_lines] if len(node_lines) <= LAST_LINES else _one_instance_of_each_service(node_lines)
    shown = "".join(f"\n    {text}" for excerpt in excerpts for text in _shorten(excerpt))
    is_refused = any(_REFUSED_WRITE.search(line.text) for excerpt in excerpts for _, line in excerpt)
    return f"{shown}\n{_READ_ONLY_ADVICE}" if is_refused else shown


def _one_instance_of_each_service(node_lines: Sequence[_NodeLine]) -> list[list[_NodeLine]]:
    """Return the lines of the instances that wrote last; if any have exited, only of those. Replicas fail alike."""
    instances: dict[tuple[str, str], list[_NodeLine]] = {}
    for node, line in node_lines:
        instances.setdefault((node, line.instance), []).append((node, line))
    ended = [lines for lines in instances.values() if _has_ended([line for _, line in lines])]
    oldest_first = sorted(ended or instances.values(), key=lambda lines: lines[-1][1].at)
    by_service = {_NUMBER.sub("", lines[0][1].instance): lines for lines in oldest_first}
    return list(by_service.values())[-_SERVICES_MAX:]


def _shorten(node_lines: Sequence[_NodeLine]) -> Iterator[str]:
    texts = [line.for_display().shown for _, line in node_lines]
    chosen = choose_lines(texts, LAST_LINES)
    for previous, index in zip([None, *chosen], chosen, strict=False):
        if previous is not None and any(map(str.strip, texts[previous + 1 : index])):
            yield "…"
        node, line = node_lines[index]
        yield f"{node} {name_instance(line.instance)}: {texts[index]}"
