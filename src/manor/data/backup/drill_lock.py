"""The lock of a volume's drill, which gives way to more urgent work.

A drill holds no lock that a backup needs, so the two run side by side while the disk has space for both. Whoever needs
a drill to end holds a second lock, the request, which the drill watches. A request thus ends with its process.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

from manor.data.backup.node import Node
from manor.host.kernel.locks import Holder, find_holder, named_lock


def drilling(node: Node, key: str, *, wait: bool = True) -> contextlib.AbstractContextManager[None]:
    """Exclude a volume's other drills, and its restores. Raises BlockingIOError unless `wait`."""
    return named_lock(_directory(node, key, "drill-lock"), f"the drill of {key}", wait=wait)


def find_request(node: Node, key: str) -> Holder | None:
    """Return who waits for a volume's drill to end."""
    return find_holder(_directory(node, key, "drill-request"))


@contextlib.contextmanager
def without_drill(node: Node, key: str, purpose: str) -> Iterator[None]:
    """End a volume's drill, and let none begin."""
    request = _directory(node, key, "drill-request")
    with named_lock(request, purpose), named_lock(_directory(node, key, "drill-lock"), purpose):
        yield


def volumes_being_read(node: Node) -> list[str]:
    """Return the volumes for which a drill or a restore on this node reads the repository, without locking it."""
    locks = node.directory.glob("volumes/*/*/drill-lock")
    return [f"{lock.parent.parent.name}/{lock.parent.name}" for lock in locks if find_holder(lock) is not None]


def end_drills(node: Node, purpose: str) -> None:
    """End this node's drills, and wait until they have freed their disk space."""
    for key in volumes_being_read(node):
        if find_request(node, key) is None:  # otherwise it is a restore, or the drill is ending
            with without_drill(node, key, purpose):
                pass


def _directory(node: Node, key: str, name: str) -> Path:
    directory = node.directory_of(key) / name
    directory.mkdir(exist_ok=True)
    return directory
