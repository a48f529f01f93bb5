"""File times of an image. They travel beside its manifest, so they are no part of its id: the first delivery's stay.

They are whole seconds in the order of the manifest's entries, written as runs: `COUNT*TIME COUNT*TIME …`.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterable
from typing import Final

from manor.model.delivery_errors import ImageMalformed

_RUN: Final = re.compile(r"([0-9]{1,8})\*([0-9]{1,10})")
TIME_MAX: Final = 2**33 - 1  # ext4 stores no later one


def format_times(times: Iterable[int]) -> str:
    clamped = (min(max(time, 0), TIME_MAX) for time in times)
    return " ".join(f"{sum(1 for _ in run)}*{time}" for time, run in itertools.groupby(clamped))


def parse_times(text: str, entries: int) -> list[int]:
    """Parse untrusted text for a manifest with so many entries. Raises ImageMalformed."""
    runs = [(int(run[1]), int(run[2])) for run in map(_RUN.fullmatch, text.split()) if run]
    if len(runs) != len(text.split()) or sum(count for count, _ in runs) != entries:
        raise ImageMalformed(f"expected the file times of {entries} entries, as `COUNT*TIME` separated by spaces")
    return [min(time, TIME_MAX) for count, time in runs for _ in range(count)]
