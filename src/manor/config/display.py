"""Tables and sizes, as all commands show them."""

from __future__ import annotations

import sys
import textwrap
from collections.abc import Sequence
from typing import Final

from manor.config.errors import visible

_GAP: Final = "  "
_INDENT: Final = "    "


def format_table(header: Sequence[str], rows: Sequence[Sequence[str]], width: int = sys.maxsize) -> str:
    """Align columns without borders, as `docker compose` does. Control characters are escaped.

    Nothing is cut off: a cell that does not fit in `width` goes below its row, after the name of its column.
    """
    table = [header, *(list(map(visible, row)) for row in rows)]
    widths: list[int] = []
    for column, name in enumerate(header):
        room = width - sum(widths) - len(_GAP) * len(widths)
        if widths and len(name) > room:
            break
        widths.append(max(len(row[column]) for row in table if len(row[column]) <= room or not widths))
    wrapper = textwrap.TextWrapper(width, _INDENT, _INDENT + _GAP, break_long_words=False, break_on_hyphens=False)
    lines = []
    for row in table:
        fitting = [cell if len(cell) <= size else "" for cell, size in zip(row, widths, strict=False)]
        lines.append(_GAP.join(map(str.ljust, fitting, widths)).rstrip())
        for column, cell in enumerate(row):
            if row is not header and cell not in ("", "-", *fitting[column : column + 1]):
                lines += wrapper.wrap(f"{header[column].lower()}: {cell}")
    return "\n".join(lines)


def format_size(size: float | None) -> str:
    """Format a number of bytes, such as `1.5 GiB`; `-` if it is unknown."""
    # Daemons import this module, but seldom show a size.
    from humanize import naturalsize

    return "-" if size is None else naturalsize(size, binary=True)
