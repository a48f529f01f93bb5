"""The messages between `manor backup` and `on_node.py`."""

from __future__ import annotations

from typing import Literal

import msgspec

from manor.backup.config import Repository
from manor.backup.model import PublishedPoint, Snapshot
from manor.model.backup_status import BackupFailure, NodeBackups
from manor.volumes.space import Space


class Request(msgspec.Struct, frozen=True, kw_only=True):
    operation: Literal[
        "init",
        "check",
        "list",
        "list-stored",
        "status",
        "back-up",
        "stage",
        "mark-restored",
        "drill",
        "measure",
        "remove",
        "check-upload",
        "check-used",
    ]
    repository: Repository | None = None  # of `init` and `check`
    volume: str = ""
    snapshot: Snapshot | None = None
    transfer: str = ""
    may_defer: bool = False  # of `stage`: a dump may wait for its service to be deployed


class Response(msgspec.Struct, frozen=True, kw_only=True):
    failure: BackupFailure | None = None
    unwritable: BackupFailure | None = None  # after `check`: why the repository can only be read for now
    id: str = ""  # of the repository after `check`, of the cluster after `list` and `status`, if backups are enabled
    deferred: bool = False  # after `stage`
    space: Space = Space()  # after `measure`: what the snapshot needs, and what the volume has available
    snapshots: list[Snapshot] = []
    restore_points: list[PublishedPoint] = []  # after `list`
    doubt: str = ""  # after `back-up`, `check-upload` and `check-used`
    status: NodeBackups = NodeBackups()
