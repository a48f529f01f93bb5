"""Problems of volumes on the nodes' own disks: writes that a stale copy has taken."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING

from manor.model.health.snapshot import HealthSnapshot
from manor.model.names import name_nodes
from manor.model.responses import Kind, Problem

if TYPE_CHECKING:
    from manor.model.round_input import InputNode


def check_volumes(snapshot: HealthSnapshot) -> Iterator[Problem]:
    written = snapshot.written_copies
    if not written:
        return
    pins = snapshot.scheduled.pins_or_empty
    for key in sorted(written.keys() & pins.keys()):
        hosts = sorted(written[key] - {pins[key].host})  # one may have been promoted since its report
        if hosts:
            yield snapshot.problem(
                Kind.STALE_COPY_WRITTEN,
                "critical",
                f"{key} was written to on {name_nodes(hosts)} after another node had taken it over; "
                f"the live copy on {pins[key].host} lacks those writes",
                subject=key,
                nodes=hosts,
                remedy=f"Download the copy with `manor volumes save {key} --node {hosts[0]}`, and then delete it.",
                command=("manor", "volumes", "remove", key, "--node", hosts[0]),
            )


def find_written_copies(scheduler_nodes: Mapping[str, InputNode]) -> dict[str, set[str]]:
    """Return the nodes that report writes to a stale copy, by volume. A snapshot's reports leave out `sandboxes`."""
    written: dict[str, set[str]] = {}
    for host, node in scheduler_nodes.items():
        for sandbox, facts in node.report.sandboxes.items() if node.report else ():
            for name in facts.written_copies:
                written.setdefault(f"{sandbox}/{name}", set()).add(host)
    return written
