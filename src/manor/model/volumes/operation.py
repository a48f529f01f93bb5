"""The record of a move, restore or load, which the nodes carry out by themselves. `coordinator.py` advances it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from enum import IntEnum
from typing import Annotated

import msgspec

from manor.model.project_section import MountRecord
from manor.model.volumes.pin import VolumePin

OperationId = Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{16}\Z")]


class Phase(IntEnum):
    """How far an operation has come.

    It only rises. It is stored as a plain number, so that a new phase cannot make a leader discard the state.
    """

    PREPARING = 10  # the new content is staged while the services run
    STOPPING = 20
    SEALING = 30  # the last changes are copied, and the staged content is made durable
    COMMITTING = 40  # this decision and the next wait until a majority has stored them
    ABORTING = 41
    FAILED = 50  # nothing was changed
    SWAPPING = 60  # every volume gets its new content, if need be after its node's next boot
    CLEANING = 70  # the services run, and the sources of a move are deleted
    DONE = 80


class Milestone(IntEnum):
    """The last part of an operation that one node has completed."""

    STARTED = 0
    PREPARED = 10
    SEALED = 30
    SWAPPED = 60
    CLEANED = 70


class _Record(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A part of the schedule or of a report."""


class Step(_Record, frozen=True, kw_only=True):
    """What happens to one volume."""

    volume: str
    target: str  # the node that gets the content
    source: str = ""  # of a move
    generation: int = 0  # that the plan replaces; 0 if there was no such volume
    lost: bool = False  # the plan assumed so
    empty: bool = False  # it has no backup


class Progress(_Record, frozen=True, kw_only=True):
    stage: int = Milestone.STARTED.value
    error: str = ""
    deferred: list[str] = []  # volumes whose dump is loaded when their service is deployed
    kept: dict[str, str] = {}  # volume -> the directory with its previous content
    waits_for: str = ""  # the holder of a lock that the node needs


class Operation(_Record, frozen=True, kw_only=True):
    reason: str  # such as "a move to b"
    steps: list[Step]
    request: str = ""  # a digest, by which a repeated command finds its operation
    chosen_backups: dict[str, int] = {}  # volume -> the time of the backup that becomes its restore point
    # The records are by volume, and come from its backup.
    mounts: dict[str, MountRecord] = {}
    releases: dict[str, str] = {}  # likewise; see `Fill`
    phase: int = Phase.PREPARING.value
    phase_ts: int = 0
    epoch: int = 0  # of the leader that began the phase
    stored_by: list[str] = []  # the nodes that have stored a decision
    generation: int = 0  # that its volumes get; part of the decision, so that every leader commits alike
    silent_ts: int | None = None  # since when a node has reported nothing about it
    error: str = ""
    deferred: list[str] = []
    swapped: list[str] = []  # the volumes that have their new content
    left_behind: list[str] = []  # those whose source has not reported the deletion of its copy
    kept: dict[str, str] = {}

    @property
    def nodes(self) -> list[str]:
        return sorted({node for step in self.steps for node in (step.target, step.source) if node})

    @property
    def volumes(self) -> list[str]:
        return [step.volume for step in self.steps]

    @property
    def busy_message(self) -> str:
        key = self.volumes[0]
        return f"{key} is busy with {self.reason}; use `manor volumes wait {key}` or `manor volumes cancel {key}`"

    @property
    def has_ended(self) -> bool:
        return self.phase in (Phase.FAILED, Phase.DONE)


class OperationView(_Record, frozen=True, kw_only=True):
    """What a node needs of the current schedule. `pins` are those of the operation's volumes."""

    operation: Operation | None = None
    pins: dict[str, VolumePin] = {}


def view_operation(id: str, operations: Mapping[str, Operation], pins: Mapping[str, VolumePin]) -> OperationView:
    """Return an operation with its pins. A pin that waits for its swap outlives the operation's record."""
    volumes = operations[id].volumes if id in operations else []
    own = {key: pin for key, pin in pins.items() if key in volumes or pin.swap == id}
    return OperationView(operation=operations.get(id), pins=own)


def running_on(volumes: Iterable[str], operations: Mapping[str, Operation]) -> str | None:
    """Return the id of an operation that has one of these volumes."""
    wanted = set(volumes)
    running = (id for id, operation in operations.items() if not operation.has_ended)
    return next((id for id in running if wanted.intersection(operations[id].volumes)), None)
