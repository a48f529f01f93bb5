"""The message of a cluster that cannot elect a leader, for the API and for the checks before a build."""

from __future__ import annotations

from collections.abc import Iterable


def describe_lost_majority(missing: Iterable[str]) -> str:
    names = sorted(missing)
    problem = "no leader is known, and one needs a majority of the nodes"
    if not names:
        return f"{problem}; see `manor status`"
    forget = f"manor node forget {' '.join(names)}"
    return f"{problem}; start or reconnect {', '.join(names)}, or if gone for good, run `{forget}`"
