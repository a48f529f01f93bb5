"""What a node reports of the writable layers that it keeps."""

from __future__ import annotations

import msgspec


class LayerUsage(msgspec.Struct, frozen=True, gc=False):
    """The space that an instance's files outside volumes take on the node, and the mount point of that disk.

    `is_unwritten` means that the instance is known to have changed no file there.
    """

    bytes: int
    disk: str
    is_in_memory: bool = False
    is_unwritten: bool = False
