"""Sum up the output of an engine's `watch_locks`. No I/O."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Final

from manor.model.rehearsal.messages import TableLock

_SAMPLE: Final = re.compile(r"([0-9]+(?:\.[0-9]+)?)((?: [0-9.]+!?)*)\n")


def sum_locks(lines: Iterable[str], tables: Mapping[str, str]) -> list[TableLock]:
    """Return how long each of the tables, which are keyed by lock id, was locked. A sample counts until the next."""
    writes_s: dict[str, float] = defaultdict(float)
    reads_s: dict[str, float] = defaultdict(float)
    last_at, held = 0.0, list[str]()
    for sample in filter(None, map(_SAMPLE.fullmatch, lines)):
        at = float(sample[1])
        for totals, ids in (
            (writes_s, [id.rstrip("!") for id in held]),
            (reads_s, [id[:-1] for id in held if "!" in id]),
        ):
            for table in {tables[id] for id in ids if id in tables}:
                totals[table] += max(0.0, at - last_at)
        last_at, held = at, sample[2].split()
    return [TableLock(table, seconds, reads_s[table]) for table, seconds in sorted(writes_s.items())]
