"""Output: tables, their cells, and JSON."""

from __future__ import annotations

import json
import shutil
import sys
from collections.abc import Sequence
from typing import Any

import msgspec

from manor.config.display import format_table
from manor.http.agent_clock import cluster_time


def print_table(header: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    """Print a table. In a pipe, each row is one line. On a terminal, it is fitted to the width."""
    width = shutil.get_terminal_size().columns if sys.stdout.isatty() else sys.maxsize
    print(format_table(header, [[" ".join(cell.split()) for cell in row] for row in rows], width))


def print_pairs(pairs: Sequence[tuple[str, str]]) -> None:
    """Print each name and its value on a line, aligned."""
    width = max(len(name) for name, _ in pairs)
    for name, value in pairs:
        print(f"{name.ljust(width)}  {value}".rstrip())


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
