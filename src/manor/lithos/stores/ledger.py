"""PROCESSES_DIR/.stores/SANDBOX.json: the stores that a sandbox's databases use. It outlives their containers."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import msgspec

from manor.host.databases.files import Content
from manor.host.kernel.files import write_whole
from manor.lithos.validation.results import HostPath
from manor.model.volumes.stores import Store

_UNUSED_MAX: Final = 100


class Usage(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What is known of one service.

    Attributes:
        config: a digest of the entry with which it has used the stores.
        serverless: that of a later entry which became ready without running a server.
        has_switched: a server has changed its store while it ran, so that entry may select an outdated one.
    """

    config: str = ""
    stores: tuple[Store, ...] = ()
    serverless: str = ""
    has_switched: bool = False


class Expected(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A predecessor's store that has data. `content` is None if it is on another `node`."""

    store: Store
    content: Content | None = None
    node: str = ""


class Existing(msgspec.Struct, frozen=True, kw_only=True):
    """A current database with data that a container could reach before it started."""

    directory: HostPath
    content: Content


class Trial(msgspec.Struct, frozen=True, kw_only=True):
    """A container that has yet to show that it finds its predecessor's data.

    Attributes:
        mounts: the directories of the node that it can write to.
        holds: it is not ready until then. Otherwise nothing suggests that it runs a server.
    """

    expected: tuple[Expected, ...]
    existing: tuple[Existing, ...]
    mounts: tuple[HostPath, ...]
    holds: bool


class Ledger(msgspec.Struct, kw_only=True):
    """The whole file.

    Attributes:
        trials: by container id.
        unused: the fingerprints of files without current data: a failed trial has made them, or Redis ignores them.
    """

    services: dict[str, Usage] = {}
    trials: dict[str, Trial] = {}
    unused: list[str] = []

    def mark_unused(self, fingerprints: Iterable[str]) -> None:
        self.unused = list(dict.fromkeys([*self.unused, *fingerprints]))[-_UNUSED_MAX:]


def read_ledger(path: Path) -> Ledger:
    """Return an empty ledger if the file is missing or damaged; running servers fill it again. Raises OSError."""
    with contextlib.suppress(FileNotFoundError, ValueError):
        return msgspec.convert(json.loads(path.read_bytes()), Ledger)
    return Ledger()


def write_ledger(path: Path, ledger: Ledger) -> None:
    """Replace the file durably. Raises OSError."""
    path.parent.mkdir(mode=0o700, exist_ok=True)
    text = json.dumps(msgspec.to_builtins(ledger))  # msgspec refuses file names that are not UTF-8
    write_whole(path, text.encode(), mode=0o600, durable=True)
