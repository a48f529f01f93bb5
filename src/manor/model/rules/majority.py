"""The message of a cluster that cannot elect a leader, for the API and for the checks before a build."""

from __future__ import annotations

from collections.abc import Iterable


def describe_lost_majority(missing: Iterable[str], queried: str = "this node") -> str:
    """Return why the node `queried` has no leader, and the remedy. `missing` is empty if it reaches a majority."""
    names = sorted(missing)
    if not names:
        return f"manor on {queried} is starting or cut off; if that lasts, run `manor doctor`"
    problem = "more than half of the nodes must be reachable"
    forget = f"manor node forget {' '.join(names)}"
    return f"{problem}; start or reconnect {', '.join(names)}, or if gone for good, run `{forget}`"
