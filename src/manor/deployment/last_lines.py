"""Fetch the last output of a role's processes, to explain a failure."""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final
from urllib.parse import quote, urlencode

from manor.http.client import Client, ClientError
from manor.kernel.threads import preload_msgspec_types
from manor.verwalter.api.output_page import OutputLine, OutputPage

NODES_AT_ONCE: Final = 16
LAST_LINES: Final = 10
_START_MARKER: Final = re.compile(r'(\S+ )?----- Starting ".* -----')  # as lithos writes them to a log
_END_MARKER: Final = re.compile(r'(\S+ )?----- Process ".* -----')


def read_output(agent: Client, role: str, node: str, **question: object) -> OutputPage:
    """Fetch one page of a role's output on a node. The keywords are the route's query parameters."""
    path = f"/v1/logs/output/{quote(role, safe='')}?{urlencode({'node': node, **question})}"
    page: OutputPage = agent.get(path, OutputPage)
    return page


def last_log_lines(agent: Client, name: str, role: Mapping[str, Any], version: str) -> str:
    """The last output of the role's processes on all nodes, for an error; only of the failed ones, if known."""
    entries = (role.get("failed_versions") or {}).get(version, {}).get("entries") or [""]
    return process_log_lines(agent, name, role.get("nodes") or (), entries)


def without_repeated_runs(lines: Sequence[OutputLine]) -> list[OutputLine]:
    """Keep each instance's last run; and the one before it, while the last has not ended."""
    runs: dict[str, list[list[OutputLine]]] = {}
    for line in lines:
        own = runs.setdefault(line.instance, [[]])
        if _START_MARKER.fullmatch(line.text):
            own.append([])
        else:
            own[-1].append(line)
    kept: list[OutputLine] = []
    for own in runs.values():
        has_ended = any(_END_MARKER.fullmatch(line.text) for line in own[-1])
        kept += own[-1] if has_ended else itertools.chain(*own[-2:])
    return kept


def process_log_lines(agent: Client, name: str, nodes: Iterable[str], processes: Iterable[str]) -> str:
    """The last output of some of a role's processes, as indented lines. `""` stands for all processes."""

    def ask(place: tuple[str, str]) -> list[tuple[str, OutputLine]]:
        node, entry = place
        try:
            part = read_output(agent, name, node, last=3 * LAST_LINES, **({"process": entry} if entry else {}))
        except ClientError:
            return []
        return [(node, line) for line in without_repeated_runs(part.lines)]

    preload_msgspec_types()
    with ThreadPoolExecutor(NODES_AT_ONCE) as pool:
        found = [one for lines in pool.map(ask, itertools.product(nodes, processes)) for one in lines]
    found.sort(key=lambda one: one[1].at)
    return "".join(f"\n    {node} {line.instance}: {line.shown}" for node, line in found[-LAST_LINES:])
