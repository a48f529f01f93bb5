"""What `manor status` mentions about backups without counting it as a problem. No I/O."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from manor.model.responses import NodeInfo


def backup_notices(nodes: Mapping[str, NodeInfo], option: str = "") -> Iterator[str]:
    """Yield the lines. `option` is appended to the commands."""
    alive = {host: node.report for host, node in nodes.items() if node.state == "alive"}
    by_node = {host: report.backups for host, report in alive.items() if report and report.backups}
    for host, backups in sorted(by_node.items()):
        yield from (describe_unsaved_copy(key, host, option) for key in backups.unsaved_copies)
    reports = by_node.values()
    if any(report.is_window_unset for report in reports):
        command = f"manor backup enable REPOSITORY --window 7d{option}"
        yield f"`{command}` turns continuous backups on; `--window off` hides this line."
    obstructed = sorted({key for report in reports for key in report.obstructed})
    if obstructed:
        subject = f"{', '.join(obstructed)} {'is' if len(obstructed) == 1 else 'are'}"
        yield f"{subject} not backed up with each write; `manor backup list{option}` says why."


def describe_unsaved_copy(key: str, host: str, option: str = "") -> str:
    return (
        f"the stale copy of {key} on {host} has files that no off-site backup has;"
        f" `manor volumes save {key} --node {host}{option}` downloads it"
    )
