"""What root has allowed a node to do in one operation. The leader only says when."""

from __future__ import annotations

import msgspec

from manor.data.backup.snapshots import SnapshotRecord
from manor.model.volumes.operation import OperationId, Step


class Peer(msgspec.Struct, frozen=True, kw_only=True):
    """Another node's verwalter."""

    id: str
    address: str


class Content(msgspec.Struct, frozen=True, kw_only=True):
    """Where a volume's new content comes from. Without either of the first two, it is empty."""

    snapshot: SnapshotRecord | None = None
    # This is the id of the transfer that has staged the content.
    upload: str = ""
    # A dump may be loaded later, once its service is deployed (see `data/backup/deferred.py`).
    may_defer: bool = False


class Order(msgspec.Struct, frozen=True, kw_only=True):
    id: OperationId
    node: str
    steps: list[Step]
    # This maps each volume to its new content. A move has none.
    contents: dict[str, Content] = {}
    peers: dict[str, Peer] = {}
    # This key encrypts the data between the nodes.
    key: bytes = b""

    @property
    def incoming(self) -> list[Step]:
        return [step for step in self.steps if step.target == self.node]

    @property
    def outgoing(self) -> list[Step]:
        return [step for step in self.steps if step.source == self.node]
