"""Names: which are valid for sandboxes, processes and volumes, and how messages list those of nodes."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

PLAIN_NAME: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,63}")


def is_plain_name(name: str) -> bool:
    return PLAIN_NAME.fullmatch(name) is not None


def name_nodes(hosts: Iterable[str], singular: str = "", plural: str = "") -> str:
    """Return `a is`, `a and b are` or `30 nodes (a, b, c, ...) are`; the verb is optional."""
    *others, last = sorted(set(hosts))
    if not others:
        return f"{last} {singular}".rstrip()
    if len(others) < 3:
        return f"{', '.join(others)} and {last} {plural}".rstrip()
    return f"{len(others) + 1} nodes ({', '.join(others[:3])}, ...) {plural}".rstrip()
