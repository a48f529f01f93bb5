"""What `manor status` mentions about backups without counting it as a problem. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from manor.model.responses import NodeInfo


def backup_notices(nodes: Iterable[NodeInfo], option: str = "") -> Iterator[str]:
    """Yield at most one line of each kind. `option` is appended to the commands."""
    reports = [node.report.backups for node in nodes if node.state == "alive" and node.report and node.report.backups]
    if any(report.is_window_unset for report in reports):
        command = f"manor backup enable REPOSITORY --window 7d{option}"
        yield f"`{command}` turns continuous backups on; `--window off` hides this line."
    obstructed = sorted({key for report in reports for key in report.obstructed})
    if obstructed:
        subject = f"{', '.join(obstructed)} {'is' if len(obstructed) == 1 else 'are'}"
        yield f"{subject} not backed up with each write; `manor backup list{option}` says why."
