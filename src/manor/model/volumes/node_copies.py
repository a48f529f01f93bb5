"""The names of the copies of a volume that each node has for itself, as for a global service.

Such a copy is a volume in its own right, `SANDBOX/NAME@NODE`, with its own pin, backups and restores. It never moves.
Its directory, and what a release declares about it, go by the shared name `SANDBOX/NAME`.
"""

from __future__ import annotations

from typing import Final

_SEPARATOR: Final = "@"


def copy_on(name: str, node: str) -> str:
    """Return the name of a node's own copy of a volume."""
    return f"{shared_name(name)}{_SEPARATOR}{node}"


def shared_name(name: str) -> str:
    """Return a volume's name without its node. Any other volume's name stays as it is."""
    return name.partition(_SEPARATOR)[0]


def node_of_copy(name: str) -> str:
    """Return the node whose own copy this is, or nothing for any other volume."""
    return name.partition(_SEPARATOR)[2]
