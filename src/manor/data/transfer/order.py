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
    upload: str = ""  # the id of the transfer that has staged it
    may_defer: bool = False  # see `data/backup/deferred.py`


class Order(msgspec.Struct, frozen=True, kw_only=True):
    id: OperationId
    node: str
    steps: list[Step]
    contents: dict[str, Content] = {}  # by volume, except for a move
    peers: dict[str, Peer] = {}
    key: bytes = b""  # encrypts the data between the nodes

    @property
    def incoming(self) -> list[Step]:
        return [step for step in self.steps if step.target == self.node]

    @property
    def outgoing(self) -> list[Step]:
        return [step for step in self.steps if step.source == self.node]
