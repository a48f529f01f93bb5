"""The messages between `manor backup` and `on_node.py`."""

from __future__ import annotations

from typing import Literal

import msgspec

from manor.backup.config import Repository
from manor.backup.continuous.model import Listing
from manor.backup.model import OFF_SITE, BackupSnapshot, LoginTrial, PublishedPoint, RefusedLogins, StagedNotes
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
        "catch-up",
        "notes",
        "try-logins",
        "last-change",
    ]
    repository: Repository | None = None  # of `init` and `check`
    volume: str = ""  # of `catch-up`: a project, or all
    set_id: str = ""  # of `back-up`
    snapshot: BackupSnapshot | None = None
    transfer: str = ""
    may_defer: bool = False  # of `stage`: a dump may wait for its service to be deployed
    trial: LoginTrial | None = None


class Response(msgspec.Struct, frozen=True, kw_only=True):
    failure: BackupFailure | None = None
    unwritable: BackupFailure | None = None  # after `check`: why the repository can only be read for now
    forbids_deletion: bool = False  # likewise: files can be written to the repository, but not deleted
    id: str = ""  # of the repository after `check`, of the cluster after `list` and `status`, if backups are enabled
    is_continuous: bool = False  # after `check`: the node can take continuous backups
    deferred: bool = False  # after `stage`
    space: Space = Space()  # after `measure`: what the snapshot needs, and what the volume has available
    snapshots: list[BackupSnapshot] = []
    restore_points: list[PublishedPoint] = []  # after `list`
    continuous: Listing = msgspec.field(default_factory=Listing)  # likewise
    place: str = OFF_SITE  # likewise: where the repository is
    current: list[str] = []  # after `catch-up`: the volumes that have not changed since their last increment
    last_change: int = 0  # after `last-change`: the time of the newest change that the snapshot has
    notes: StagedNotes = StagedNotes()
    refused: RefusedLogins = RefusedLogins()  # after `try-logins`
    doubt: str = ""  # after `back-up`, `check-upload` and `check-used`
    status: NodeBackups = NodeBackups()
