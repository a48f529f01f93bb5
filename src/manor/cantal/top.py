"""`cantal top`: the cluster's containers or processes, sorted by resource usage.

The data comes from PromQL, except with `--processes --node`, which reads that node's full process table.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import select
import shutil
import sys
import termios
import time
import tty
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final
from urllib.parse import quote

import msgspec

from manor.cantal.cli_client import Agent, decode_response, sparkline
from manor.config.display import format_size, format_table

EVERY_S: Final = 2.0
FIRST_LOOK_S: Final = 1.0
# A sparkline shows this many measurements.
HISTORY: Final = 12
WINDOW: Final = "10s"
HELP: Final = "c CPU  m memory  n name  / filter  q quit"

Key = tuple[str, str]

CONTAINERS: Final = {
    "cpu": f"sum by (instance, id, name) (rate(container_cpu_usage_seconds_total{{WHERE}}[{WINDOW}])) * 100",
    "memory": "container_memory_usage_bytes{WHERE}",
    "limit": "container_spec_memory_limit_bytes{WHERE} > 0",
    "network": "sum by (instance, id) (rate({__name__=~"
    f'"container_network_(receive|transmit)_bytes_total",WHERE}}[{WINDOW}]))',
    "restarts": "sum by (instance, sandbox, process) (lithos_deaths_total{WHERE})",
}
PROCESSES: Final = {
    "cpu": f"rate(process_cpu_seconds_total{{WHERE}}[{WINDOW}]) * 100",
    "memory": "process_resident_memory_bytes{WHERE}",
}


@dataclass(slots=True)
class Row:
    """One container or process."""

    node: str
    name: str
    numbers: dict[str, float] = field(default_factory=dict)


def run(options: argparse.Namespace, agent: Agent) -> int:
    history: dict[Key, deque[float]] = defaultdict(lambda: deque(maxlen=HISTORY))
    live = sys.stdout.isatty() and sys.stdin.isatty() and not options.once and not options.json
    sort, wanted = "cpu", ""
    look: Callable[[], dict[Key, Row]] = partial(fetch_rows, options, agent)
    if options.processes and options.node:
        look = NodeProcesses(options.node, agent)
    with _keys(live) as pressed:
        while True:
            rows = look()
            if options.json:
                return 0
            for key, row in rows.items():
                history[key].append(row.numbers.get("cpu", 0.0))
            while True:
                shown = [(key, row) for key, row in rows.items() if wanted in row.name]
                shown.sort(key=lambda one: (0.0 if sort == "name" else -one[1].numbers.get(sort, 0.0), one[1].name))
                if not live:
                    print(_text(shown, history))
                    return 0
                lines = _text(shown, history).splitlines()[: shutil.get_terminal_size().lines - 2]
                print("\x1b[H\x1b[2J" + "\n".join([*lines, HELP + (f"  [{wanted}]" if wanted else "")]), flush=True)
                key_pressed = pressed(EVERY_S)
                if key_pressed == "q":
                    return 0
                if key_pressed == "/":
                    wanted = _asked()
                elif key_pressed in ("c", "m", "n"):
                    sort = {"c": "cpu", "m": "memory", "n": "name"}[key_pressed]
                else:
                    break


def fetch_rows(options: argparse.Namespace, agent: Agent) -> dict[Key, Row]:
    """All rows, by node and id."""
    rows: dict[Key, Row] = {}
    where = 'id!="/"' + (f",instance={json.dumps(options.node)}" if options.node else "")
    restarts: dict[tuple[str, str, str], float] = {}
    for what, promql in (PROCESSES if options.processes else CONTAINERS).items():
        data = agent.prometheus("query", [("query", promql.replace("WHERE", where))])
        for one in data["result"] if data is not None else []:
            labels, value = one["metric"], float(one["value"][1])
            if what == "restarts":
                restarts[labels["instance"], labels.get("sandbox", ""), labels.get("process", "")] = value
                continue
            key = labels["instance"], labels.get("id") or labels.get("pid", "")
            row = rows.setdefault(key, Row(labels["instance"], ""))
            row.name = row.name or _name(labels)
            row.numbers[what] = value
    for row in rows.values():
        sandbox, _, rest = row.name.partition(":")
        found = restarts.get((row.node, sandbox, rest.rpartition(".")[0]))
        if found is not None:
            row.numbers["restarts"] = found
    return rows


class _Process(msgspec.Struct):
    pid: int
    started: float
    name: str
    cpu_seconds: float
    rss: float


class _ProcessList(msgspec.Struct):
    now: float
    processes: list[_Process]


class NodeProcesses:
    """One node's rows, from its process table. CPU usage is measured between two polls."""

    def __init__(self, node: str, agent: Agent) -> None:
        self._path = f"/v1/processes?node={quote(node)}"
        self._node = node
        self._agent = agent
        self._before: _ProcessList | None = None

    def __call__(self) -> dict[Key, Row]:
        document = self._agent.get(self._path)
        if self._agent.has_shown(document):
            return {}
        if self._before is None:
            self._before = decode_response(document, _ProcessList)
            time.sleep(FIRST_LOOK_S)
            document = self._agent.get(self._path)
        listing = decode_response(document, _ProcessList)
        seconds = max(listing.now - self._before.now, 1) / 1000
        used = {(process.pid, process.started): process.cpu_seconds for process in self._before.processes}
        self._before = listing
        rows = {}
        for process in listing.processes:
            used_before = used.get((process.pid, process.started), process.cpu_seconds)
            numbers = {"cpu": (process.cpu_seconds - used_before) / seconds * 100, "memory": process.rss}
            rows[self._node, str(process.pid)] = Row(self._node, f"{process.name} {process.pid}", numbers)
        return rows


def _name(labels: Mapping[str, str]) -> str:
    return labels.get("name") or f"{labels.get('command', '')} {labels.get('pid', '')}".strip()


def _text(rows: list[tuple[Key, Row]], history: Mapping[Key, deque[float]]) -> str:
    def size(value: float | None) -> str:
        return "" if value is None else format_size(value)

    columns = {
        "NODE": [row.node for _, row in rows],
        "NAME": [row.name for _, row in rows],
        "CPU %": [f"{row.numbers.get('cpu', 0):.1f}" for _, row in rows],
        "": [sparkline([0.0, *history[key]])[1:] for key, _ in rows],
        "MEMORY": [size(row.numbers.get("memory")) for _, row in rows],
        "LIMIT": [size(row.numbers.get("limit")) for _, row in rows],
        "NETWORK/S": [size(row.numbers.get("network")) for _, row in rows],
        "RESTARTS": [f"{row.numbers['restarts']:.0f}" if "restarts" in row.numbers else "" for _, row in rows],
    }
    known = {name: cells for name, cells in columns.items() if any(cells) or not rows}
    return format_table(list(known), list(zip(*known.values(), strict=True)))


def _asked() -> str:
    print("filter: ", end="", flush=True)
    text = ""
    while (key := os.read(sys.stdin.fileno(), 1).decode("utf-8", "replace")) not in ("\n", "\r", "\x1b"):
        text = text[:-1] if key in ("\x7f", "\b") else text + key
        print(f"\rfilter: {text} ", end="", flush=True)
    return text


@contextlib.contextmanager
def _keys(live: bool) -> Iterator[Any]:
    """A function that waits for a key; the terminal is as before afterwards."""

    def pressed(seconds: float) -> str:
        if not live:
            time.sleep(seconds)
            return ""
        ready, _, _ = select.select([sys.stdin], [], [], seconds)
        return os.read(sys.stdin.fileno(), 1).decode("utf-8", "replace") if ready else ""

    if not live:
        yield pressed
        return
    before = termios.tcgetattr(sys.stdin)
    tty.setcbreak(sys.stdin)
    try:
        yield pressed
    finally:
        termios.tcsetattr(sys.stdin, termios.TCSADRAIN, before)
