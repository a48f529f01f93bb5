"""The one request that all operations of `manor.backup.on_node` shared."""

from __future__ import annotations

from typing import Literal

import msgspec

from manor.backup.config import Repository
from manor.backup.model import BackupSnapshot, LoginTrial
from manor.backup.protocol import BackupRequest


class Request(msgspec.Struct, frozen=True, kw_only=True):
    operation: Literal[
        "init", "check", "list", "list-stored", "status", "back-up", "stage", "mark-restored", "drill", "measure",
        "remove", "check-upload", "check-used", "catch-up", "notes", "try-logins",
    ]  # fmt: skip
    repository: Repository | None = None
    volume: str = ""
    set_id: str = ""
    snapshot: BackupSnapshot | None = None
    transfer: str = ""
    may_defer: bool = False
    trial: LoginTrial | None = None


def as_request(request: Request | BackupRequest) -> BackupRequest:
    """Read it as a node would. Raises msgspec.ValidationError if it lacks a field of its operation."""
    if not isinstance(request, Request):
        return request
    current: BackupRequest = msgspec.json.decode(msgspec.json.encode(request), type=BackupRequest)
    return current
