"""What a node finds on its own disk when a command inspects it over SSH. It needs no daemon for that."""

from __future__ import annotations

from typing import Protocol

import msgspec

from manor.host.volumes.presence import Label


class InspectionRequest(msgspec.Struct, frozen=True, kw_only=True):
    volumes: list[str] | None  # the copies to examine, as `SANDBOX/NAME`; None: those that the node takes for its own


class InspectedCopy(msgspec.Struct, frozen=True, kw_only=True):
    """The directory of a volume on one node."""

    path: str
    generation: int | None = None  # in its label
    size: int = 0  # bytes on disk
    written_ts: int = 0  # its last change, by the node's clock
    is_partial: bool = False  # `size` and `written_ts` cover only the files that could be read in time
    users: list[str] = []  # the containers that have it mounted


class _InstanceStatus(Protocol):
    """An instance in lithos' status file."""

    @property
    def name(self) -> str: ...
    @property
    def state(self) -> str: ...
    @property
    def awaits_schedule(self) -> bool | msgspec.UnsetType: ...
    @property
    def writes_to_host(self) -> bool | msgspec.UnsetType: ...


class InspectedInstance(msgspec.Struct, frozen=True, kw_only=True):
    name: str
    is_held: bool = False  # it waits for a schedule after a boot
    is_waiting: bool = False  # lithos wants to start it, for whatever reason it does not
    writes_to_host: bool = False
    volumes: list[str] | None = None  # None if that is not known

    @classmethod
    def of(cls, status: _InstanceStatus, volumes: list[str] | None = None) -> InspectedInstance:
        return cls(
            name=status.name,
            is_held=bool(status.awaits_schedule),
            is_waiting=status.state == "waiting",
            writes_to_host=bool(status.writes_to_host),
            volumes=volumes,
        )

    @property
    def sandbox(self) -> str:
        return self.name.partition("/")[0]


class Inspection(msgspec.Struct, frozen=True, kw_only=True):
    now: int = 0  # by the node's clock
    assigned: dict[str, Label] = {}  # the volumes that its last schedule gave it
    fences: dict[str, str] = {}  # the file of each fence that is in force, by volume
    copies: dict[str, InspectedCopy | None] = {}  # None: it has none. A volume that it cannot tell about is left out
    errors: dict[str, str] = {}  # why it cannot, by volume
    instances: list[InspectedInstance] | None = None  # None: lithos does not run
