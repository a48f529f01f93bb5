"""What a small cluster can and cannot survive, as setup and doctor say it."""

from __future__ import annotations


def fault_tolerance(nodes: int) -> str | None:
    """Return a warning for a cluster that cannot lose a node; None from three nodes on."""
    if nodes == 1:
        return (
            "one node survives crashes and reboots, but not the loss of its disk; "
            "then only off-site backups (`manor backup`) bring your data back"
        )
    if nodes == 2:
        return (
            "two nodes do not fail over: while one is down, the other keeps its containers and schedules nothing "
            "until you run `manor node forget`; three nodes survive the loss of one"
        )
    return None
