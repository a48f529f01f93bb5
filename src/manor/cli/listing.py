"""The warning that accompanies an incomplete listing."""

from __future__ import annotations

from collections.abc import Callable, Collection

from manor.model.names import name_nodes


def warn_of_unknown(what: str, silent_nodes: Collection[str], warn: Callable[[str], None]) -> None:
    """Say that a listing is incomplete, because of nodes that do not report."""
    if silent_nodes:
        warn(f"{name_nodes(silent_nodes, 'does', 'do')} not respond, so {what} there are unknown; see `manor status`")
