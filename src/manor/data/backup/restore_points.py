"""Copy the volumes' restore points into the repository, so that the successor of a lost cluster knows them.

Each is the tags of a tiny snapshot. It lacks the tag `manor`, so no release takes it for a backup.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from typing import IO, Final

from manor.data.backup.model import PublishedPoint
from manor.data.backup.node import Node
from manor.data.backup.restic import Listed
from manor.model.volumes.pin import RestorePoint

POINT_TAG: Final = "manor-restore-point"


def publish_point(node: Node, key: str, point: RestorePoint) -> None:
    """Store a volume's restore point. Raises ManorError, OSError."""
    tags = [
        POINT_TAG,
        f"of={key}",
        f"in={node.config().cluster}",
        f"backup={point.backup_ts}",
        f"at={point.generation}",
    ]
    if point.is_replaced:
        tags.append("replaced")

    def explain(sink: IO[bytes]) -> None:
        sink.write(f"This is no backup. Its tags say which backup of {key} an operator has restored.\n".encode())

    words = ["backup", "--quiet", f"--host={node.name}", f"--tag={','.join(tags)}", "--stdin", "--stdin-filename=note"]
    node.restic().run_unlocking(words, stream=explain)


def points_among(snapshots: Sequence[Listed]) -> list[PublishedPoint]:
    found = []
    for listed in snapshots:
        tags = listed.tag_values()
        with contextlib.suppress(KeyError, ValueError):
            point = RestorePoint(
                backup_ts=int(tags["backup"]), generation=int(tags["at"]), is_replaced="replaced" in tags
            )
            found.append(PublishedPoint(volume=tags["of"], cluster=tags["in"], point=point))
    return found
