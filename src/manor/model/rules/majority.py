"""The message of a cluster that cannot elect a leader, for the API and for the checks before a build."""

from __future__ import annotations

from collections.abc import Iterable


def describe_lost_majority(missing: Iterable[str], queried: str = "this node") -> str:
    """Return why the node `queried` has no leader, and the remedy. `missing` is empty if it reaches a majority."""
    names = sorted(missing)
    if not names:
        remedy = "`manor doctor` tests the nodes and the network between them"
        return f"no leader is known to {queried}, and one needs a majority that can reach each other; {remedy}"
    problem = "no leader is known, and one needs a majority of the nodes"
    forget = f"manor node forget {' '.join(names)}"
    return f"{problem}; start or reconnect {', '.join(names)}, or if gone for good, run `{forget}`"
