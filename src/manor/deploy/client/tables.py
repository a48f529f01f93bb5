"""Output: tables, drawn by rich on a terminal and as aligned columns in a pipe, and JSON."""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from typing import Any

import msgspec

from manor.config.errors import visible
from manor.http.agent_clock import cluster_time


def print_table(head: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    rows = [[visible(" ".join(cell.split())) for cell in row] for row in rows]  # cells may quote a program
    if sys.stdout.isatty():
        _print_drawn(head, rows)
    else:
        print(plain(head, rows))


def print_pairs(pairs: Sequence[tuple[str, str]]) -> None:
    """Print each name and its value on a line, aligned."""
    width = max(len(name) for name, _ in pairs)
    for name, value in pairs:
        print(f"{name.ljust(width)}  {value}".rstrip())


def plain(head: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Format rows as aligned columns."""
    lines = [[" ".join(cell.split()) for cell in line] for line in (head, *rows)]
    widths = [max(len(line[column]) for line in lines) for column in range(len(head))]
    return "\n".join(
        "  ".join(cell.ljust(width) for cell, width in zip(line, widths, strict=True)).rstrip() for line in lines
    )


def _print_drawn(head: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    from rich.box import SIMPLE  # slow to import, and a pipe does not need it
    from rich.console import Console
    from rich.table import Table

    table = Table(box=SIMPLE, pad_edge=False)
    for name in head:
        table.add_column(name)
    for row in rows:
        table.add_row(*row)
    Console(markup=False, emoji=False).print(table)


def ago(moment_ms: float | None) -> str:
    """Return how long ago, by the cluster's clock; `-` if never."""
    return "-" if not moment_ms else span_ms(max(0.0, cluster_time() * 1000 - moment_ms))


def span_ms(milliseconds: float) -> str:
    """Format a duration in one unit: `12s`, `3m`, `5h`, `2d`."""
    seconds = milliseconds / 1000
    for unit, length in (("d", 86_400), ("h", 3_600), ("m", 60)):
        if seconds >= 2 * length:
            return f"{int(seconds // length)}{unit}"
    return f"{int(seconds)}s"


def joined(names: Sequence[object]) -> str:
    return ", ".join(map(str, names)) or "-"


def short(hash: str | None) -> str:
    """Abbreviate a hash or id."""
    return hash[:8] if hash else "-"


def print_json(document: Any) -> None:
    print(json.dumps(msgspec.to_builtins(document), indent=2, ensure_ascii=False))
