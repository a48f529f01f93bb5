"""Fetch the last output of a role's processes, to explain a failure."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final
from urllib.parse import quote, urlencode

from manor.http.client import Client, ClientError
from manor.kernel.threads import preload_msgspec_types
from manor.verwalter.api.output_page import OutputLine, OutputPage

NODES_AT_ONCE: Final = 16
LAST_LINES: Final = 10


def read_output(agent: Client, role: str, node: str, **question: object) -> OutputPage:
    """Fetch one page of a role's output on a node. The keywords are the route's query parameters."""
    path = f"/v1/logs/output/{quote(role, safe='')}?{urlencode({'node': node, **question})}"
    page: OutputPage = agent.get(path, OutputPage)
    return page


def last_log_lines(agent: Client, name: str, role: Mapping[str, Any], version: str) -> str:
    """The last output of the role's processes on all nodes, for an error; only of the failed ones, if known."""
    entries = (role.get("failed_versions") or {}).get(version, {}).get("entries") or [""]
    return process_log_lines(agent, name, role.get("nodes") or (), entries)


def process_log_lines(agent: Client, name: str, nodes: Iterable[str], processes: Iterable[str]) -> str:
    """The last output of some of a role's processes, as indented lines. `""` stands for all processes."""

    def ask(place: tuple[str, str]) -> list[tuple[str, OutputLine]]:
        node, entry = place
        try:
            part = read_output(agent, name, node, last=LAST_LINES, **({"process": entry} if entry else {}))
        except ClientError:
            return []
        return [(node, line) for line in part.lines]

    preload_msgspec_types()
    with ThreadPoolExecutor(NODES_AT_ONCE) as pool:
        found = [one for lines in pool.map(ask, itertools.product(nodes, processes)) for one in lines]
    found.sort(key=lambda one: one[1].at)
    return "".join(f"\n    {node} {line.instance}: {line.shown}" for node, line in found[-LAST_LINES:])
