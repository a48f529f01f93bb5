"""Tables as `docker compose` prints them: aligned columns without borders. No value is ever cut off."""

from __future__ import annotations

import shutil
import sys
import textwrap
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Final

from manor.config.errors import visible
from manor.deploy.client.tables import plain
from manor.model.names import name_nodes

GAP: Final = "  "
INDENT: Final = "    "


def print_rows(header: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    """Print a table. In a pipe, each row is one line. On a terminal, it is fitted to the width."""
    rows = [[visible(" ".join(cell.split())) for cell in row] for row in rows]  # cells may quote a program
    if sys.stdout.isatty():
        print("\n".join(fit_rows(header, rows, shutil.get_terminal_size().columns)))
    else:
        print(plain(header, rows))


def fit_rows(header: Sequence[str], rows: Sequence[Sequence[str]], width: int) -> Iterator[str]:
    """Yield the table's lines. A cell that does not fit goes below its row, after the name of its column."""
    widths: list[int] = []
    for column, name in enumerate(header):
        room = width - sum(widths) - len(GAP) * len(widths)
        if widths and len(name) > room:
            break
        widths.append(max(len(row[column]) for row in (header, *rows) if len(row[column]) <= room or not widths))
    for row in (header, *rows):
        fitting = [cell if len(cell) <= size else "" for cell, size in zip(row, widths, strict=False)]
        yield GAP.join(cell.ljust(size) for cell, size in zip(fitting, widths, strict=True)).rstrip()
        for column, cell in enumerate(row):
            if row is not header and cell not in ("", "-", *fitting[column : column + 1]):
                yield from _wrap(f"{header[column].lower()}: {cell}", width)


def _wrap(text: str, width: int) -> list[str]:
    return textwrap.wrap(
        text,
        width,
        initial_indent=INDENT,
        subsequent_indent=INDENT + GAP,
        break_long_words=False,
        break_on_hyphens=False,
    )


def warn_of_unknown(what: str, silent_nodes: Collection[str], warn: Callable[[str], None]) -> None:
    """Say that a listing is incomplete, because of nodes that do not report."""
    if silent_nodes:
        warn(f"{name_nodes(silent_nodes, 'does', 'do')} not respond, so {what} there are unknown; see `manor status`")
