"""The line by which a labelled build says what it is doing, such as `web: Dockerfile:7 RUN npm ci`.

It is plain text among the build's other output, so it reads well in a log, and passes through nodes of any release.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

import msgspec

_FINISHED: Final = "built"


class Activity(msgspec.Struct, frozen=True):
    """What the build with this label does until its next activity. `text` is None once it has finished."""

    label: str
    text: str | None

    def __str__(self) -> str:
        return f"{self.label}: {self.text or _FINISHED}"

    @classmethod
    def parse(cls, line: str, labels: Collection[str]) -> Activity | None:
        """Return the activity that a line announces, or None for any other output."""
        label, _, text = line.partition(": ")
        if label not in labels or not text:
            return None
        return cls(label, None if text == _FINISHED else text)
