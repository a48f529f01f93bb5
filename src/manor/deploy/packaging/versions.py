"""Order Debian versions as deb-version(7) does, on computers without dpkg."""

from __future__ import annotations

import re
from itertools import zip_longest


def is_older(version: str, other: str) -> bool:
    for part, other_part in zip(_split(version), _split(other), strict=True):
        for run, other_run in zip_longest(_runs(part), _runs(other_part), fillvalue=([0], 0)):
            if run != other_run:
                return run < other_run
    return False


def _split(version: str) -> tuple[str, str, str]:
    """Return the epoch, the upstream version and the revision."""
    epoch, rest = version.split(":", 1) if ":" in version else ("", version)
    upstream, revision = rest.rsplit("-", 1) if "-" in rest else (rest, "")
    return epoch, upstream, revision


def _runs(part: str) -> list[tuple[list[int], int]]:
    """Return pairs of a text's weights, ending in 0, and the number after it."""
    return [([*map(_weight, text), 0], int(digits or 0)) for text, digits in re.findall(r"(\D*)(\d*)", part)]


def _weight(character: str) -> int:
    """A tilde sorts before the end of the text, and letters before other characters."""
    if character == "~":
        return -1
    return ord(character) + (0 if character.isalpha() else 256)
