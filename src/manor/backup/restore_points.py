"""Copy the volumes' restore points into the repository, so that the successor of a lost cluster knows them.

Each is the tags of a tiny snapshot. It lacks the tag `manor`, so no release takes it for a backup.
"""

from __future__ import annotations

import contextlib
from typing import IO, Final

import msgspec

from manor.backup.model import PublishedPoint
from manor.backup.node import Node
from manor.volumes.pin import RestorePoint

_TAG: Final = "manor-restore-point"


class _Listed(msgspec.Struct):
    tags: list[str] = []


def publish_point(node: Node, key: str, point: RestorePoint) -> None:
    """Store a volume's restore point. Raises ManorError, OSError."""
    tags = [_TAG, f"of={key}", f"in={node.config().cluster}", f"backup={point.backup_ts}", f"at={point.generation}"]
    if point.is_replaced:
        tags.append("replaced")

    def explain(sink: IO[bytes]) -> None:
        sink.write(f"This is no backup. Its tags say which backup of {key} an operator has restored.\n".encode())

    words = ["backup", "--quiet", f"--host={node.name}", f"--tag={','.join(tags)}", "--stdin", "--stdin-filename=note"]
    node.restic().run_unlocking(words, stream=explain)


def list_points(node: Node) -> list[PublishedPoint]:
    """Return the restore points of all volumes and clusters. Raises ManorError."""
    output = node.restic().run(["snapshots", "--json", "--no-lock", f"--tag={_TAG}"])
    found = []
    for listed in msgspec.json.decode(output, type=list[_Listed] | None) or ():
        tags = {name: value for name, _, value in (tag.partition("=") for tag in listed.tags)}
        with contextlib.suppress(KeyError, ValueError):
            point = RestorePoint(
                backup_ts=int(tags["backup"]), generation=int(tags["at"]), is_replaced="replaced" in tags
            )
            found.append(PublishedPoint(volume=tags["of"], cluster=tags["in"], point=point))
    return found
