"""The scheduler's state between rounds, and how the states of several parents are merged after a network partition.

It holds decisions and their times, and no measurements but a watch's evidence, so an idle round repeats the previous
schedule. During an upgrade, old and new leaders alternate: unknown fields are dropped, and each new field needs a
default that keeps the older version's decisions valid.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import chain
from typing import Any, Final, Literal, TypeVar

import msgspec

from manor.model.allowed_domains import DomainAllowance
from manor.model.data_observation import DataObservation
from manor.model.ingress.maintenance import Maintenance
from manor.model.schedule import found_at
from manor.model.verdict import Counts, Verdict
from manor.model.versions import UpdateWatch, version_key
from manor.volumes.merge import merge_operations, merge_pins
from manor.volumes.operation import Operation
from manor.volumes.pin import State
from manor.volumes.pin import StoredBackup as StoredBackup
from manor.volumes.pin import VolumeLock as VolumeLock
from manor.volumes.pin import VolumePin as VolumePin
from manor.volumes.stores import Store

Places = dict[str, dict[str, dict[str, int]]]  # daemon -> slot -> host name -> instances
Ports = dict[
    str, dict[str, dict[str, dict[str, dict[str, int]]]]
]  # daemon -> slot -> host -> index -> variable -> port
T = TypeVar("T")
STABLE_MS: Final = 120_000  # how long a node must have been usable before an instance moves to it


class _State(msgspec.Struct, kw_only=True, omit_defaults=True):
    """A mutable part of the state. Times end in `_ts` and are ms since 1970."""


class _Fixed(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A part that is replaced as a whole."""


class Setup(_Fixed, frozen=True, kw_only=True):
    """The launch settings of a daemon's instances or a command's jobs."""

    image: str
    config: str
    variables: dict[str, str] = {}
    cpu: float | None = None
    memory: int | None = None
    volumes: list[str] = []
    exposed_ports: list[str] = []
    shipped_volumes: list[str] = []  # see `rules/shipped_volumes.py`


class Slot(_Fixed, frozen=True, kw_only=True):
    """One version of a role, with a snapshot of what its instances were started with."""

    version: str
    daemons: dict[str, Setup] = {}
    commands: dict[str, Setup] = {}
    suffixes: dict[str, str] = {}  # daemon -> suffix of its lithos entry, where that is not the slot's name
    declaration: dict[str, Any] | None = None  # the release's `role:`, if that declares the role


class Predecessor(_Fixed, frozen=True, kw_only=True):
    """The TCP ports of a daemon's old instances, and how long those took to become ready."""

    ports: list[int] = []
    start_ms: int = 0
    passed_first_check: bool = False  # so `start_ms` shows only when that was due


class Update(_State, kw_only=True):
    """An update in progress, from slot `source` to slot `target`."""

    id: str
    source: str
    target: str
    started_ts: int
    step: int = 0  # of the declared steps; after the last one: all the rest
    step_ts: int = 0
    goals: dict[str, int] = {}  # daemon -> instances requested so far in the growing slot
    goal_ts: int = 0  # when one of them rose
    hold_ts: int | None = None  # since when the present share is reached
    proceed: bool = False
    image_ts: int | None = None  # since when nodes without the image have been waited for
    run: str | None = None  # of the present step
    switched_ts: int | None = None  # blue-green: since when the target serves
    backward: bool = False
    paused_ts: int | None = None
    reason: str | None = None  # of the rollback or pause
    auto: bool = False
    rollback: bool = False  # it leads to the previous version, at the request of an operator or a watch
    only_migrations: bool = False  # it runs those of the current version again, and replaces no instance
    names_in_use: bool = False  # a node still has failing instances of an earlier release under the new entry names
    served: list[str] = []  # the target's changed daemons that have been ready on a volume
    predecessors: dict[str, Predecessor] = {}  # by daemon
    excused_starts: dict[str, int] = {}  # daemon -> those of its new instances while a service that it needs was down
    unready_ts: dict[str, int] = {}  # daemon -> since when a new instance listens, but has not passed its check
    unready: str | None = None  # a daemon on a volume whose new instance is late
    kept_because: str | None = None  # why that does not roll the update back
    awaits_data: bool = False  # an observation of the data may still do so

    @property
    def is_holding(self) -> bool:
        """Return whether it has reached a step's `hold`, which an operator may end."""
        return self.hold_ts is not None and not self.backward

    @property
    def growing(self) -> str:
        return self.source if self.backward else self.target

    @property
    def shrinking(self) -> str:
        return self.target if self.backward else self.source


class Failure(_Fixed, frozen=True, kw_only=True):
    """Why a version was rolled back, and the lithos entries whose logs explain it."""

    ts: int
    reason: str
    entries: list[str] = []  # of lithos: a command, or the daemons of that side
    manual: bool = False  # an operator rolled it back
    cannot_start: bool = False  # a program of it could not be run
    dead_nodes: list[str] = []  # they had volumes that it needs, so the failure says nothing against the version


class LeftData(_Fixed, frozen=True, kw_only=True):
    """How a release left the project's data, and what later updates did to it. See `rules/rollback_safety.py`."""

    schemas: dict[str, str] = {}  # these two are those of a `DataObservation`
    unobserved: str = ""
    doubt: str = ""  # why the release is not known to read the data, whatever the schemas are
    rewritten: str = ""  # which of its files was changed


class DataCheck(_State, kw_only=True):
    """The observation of a project's data; see the scheduler's `data_checks.py`."""

    update: str = ""  # the id of the last one that was followed
    stage: Literal["begun", "migrated", "ended"] = "begun"  # of that update, when a request was last due
    baseline: str = ""  # these three are those of a `DataRequest`
    entries: dict[str, tuple[str, ...]] = {}
    job_volumes: tuple[str, ...] = ()
    count: int = 0  # of the requests
    pending: str = ""  # the id of the open one
    requested_ts: int = 0
    latest: DataObservation = DataObservation()
    observed_ts: int = 0


class Fallback(_Fixed, frozen=True, kw_only=True):
    """A release that a watched one may be rolled back to."""

    version: str
    changed: list[str] = []  # the daemons that were replaced since
    risk: str | None = None  # why going back may do harm, unless an observation of the data rules that out


class Baseline(_State, kw_only=True):
    """What the old release did before an update, by daemon. It is measured once."""

    since_ts: int
    until_ts: int
    counts: dict[str, Counts] | None = None
    just_before: dict[str, Counts] = {}
    down: list[str] = []  # as `ROLE/DAEMON`: those that had no ready instance
    restarted: list[str] = []  # the daemons whose nodes reported restarts


class Watch(_State, kw_only=True):
    """The comparison of a release with an earlier one; see the scheduler's `watch.py`."""

    verdict: Verdict
    settings: UpdateWatch = UpdateWatch()
    baseline: Baseline
    fallback: Fallback
    earlier: Fallback | None = None  # that of the previous release, if its watch was cut short
    requests_ts: int | None = None  # since when requests count; None while they do not
    crashes_ts: int | None = None  # likewise
    settle_ms: int = 0  # how long after the present interruption counting resumes
    excused: list[str] = []  # daemons whose crashes do not count, because a changed dependency was down
    changed_behind: dict[str, list[str]] = {}  # unchanged daemon -> the changed ones that it depends on
    suspected_ts: int | None = None
    noted_ts: int = 0  # when the verdict's evidence last changed
    doubt: str | None = None  # why it cannot pass any more
    returned_ts: int | None = None  # when the rollback that it caused was complete

    @property
    def changed(self) -> list[str]:
        return (self.earlier or self.fallback).changed

    @property
    def is_rolling_back(self) -> bool:
        return self.verdict.outcome == "rolled back" and self.verdict.fallback is not None and self.returned_ts is None


class Override(_Fixed, frozen=True, kw_only=True):
    """An operator's instance count; None means as declared."""

    count: int | None
    ts: int
    by: str = ""


def schedule_key(command: str) -> str:
    """Return the key of a scheduled job in `overrides`. It does not inherit the count of a daemon of the same name."""
    return f"{command}/schedule"


class Scaling(_Fixed, frozen=True, kw_only=True):
    count: int
    changed_ts: int = 0
    left: float = 0.0  # tokens after the last step
    low_since: int | None = None
    low_max: int = 0


class Completion(_Fixed, frozen=True, kw_only=True):
    """The instances of a daemon that have all exited with 0."""

    entry: str
    count: int
    nodes: list[str] = []  # of a `per-node` daemon: the ids of those on which `count` instances have


class Run(_Fixed, frozen=True, kw_only=True):
    """A one-shot job that was requested and is not known to have finished."""

    command: str
    host: str
    started_ts: int
    deadline_ts: int
    args: list[str] = []
    slot: str = "a"
    backup: dict[str, Any] | None = None  # a `BackupJob`, in place of a command of the image
    stored_by: list[str] | None = None  # until a majority has stored it and it may start: the nodes that have
    abandoned: bool = False  # it counts as failed and must not start any more, but it may still be running
    started_by: str | None = None  # the user who starts it with `manor run`; its node only reports the result
    fills: dict[str, int] = {}  # of a step of an update: those before its start; see `migrations.py`


class Cron(_Fixed, frozen=True, kw_only=True):
    last_ts: int  # due time of the last run, or when the command was first known
    run: str | None = None
    unplaced_ts: int | None = None  # since when due runs have found no node


class Receipt(_Fixed, frozen=True, kw_only=True):
    """An action that was applied. See the scheduler's `receipts.py`."""

    request: str  # a digest of the action
    message: str  # of the response; for a run, its id


class EmptyPermission(_Fixed, frozen=True, kw_only=True):
    """The daemons that may start with an empty database, until they have started in this version."""

    version: str
    daemons: list[str]


class RoleState(_State, kw_only=True):
    """A role's persistent state."""

    version: str
    version_ts: int
    slot: str = "a"
    slots: dict[str, Slot]
    previous: str | None = None  # the version that served before this one
    earlier: list[str] = []  # those that served before `previous`, oldest first
    unproven: bool = False  # this version was installed without an update and has not come up yet
    came_up_ts: int | None = None  # when all instances of such a version were ready, unless one has failed since
    retired_ts: int | None = None  # when the last slot was dropped; the next update reuses its entry names
    rejected_setups: dict[str, Setup] = {}  # a change of the declaration that was rolled back
    restart_error: str | None = None  # why the last update, if it kept the version, was rolled back
    pin: str | None = None  # as last seen in the declaration
    served: bool = False  # whether an instance was ever ready, so that a rollback is possible
    update: Update | None = None
    preparing_ts: int | None = None  # the first version waits for its first commands; when they were tried last
    preparing: int = 0  # which of the steps
    preparing_run: str | None = None
    preparing_tries: int = 0
    failed: dict[str, Failure] = {}  # by version
    dismissed_ts: int = 0  # when an operator settled for this version; earlier failures are no problem any more
    auto_update: tuple[bool, int] | None = None  # None: as declared
    overrides: dict[str, Override] = {}
    databases: dict[str, str] = {}  # daemon -> the volume on which it runs a database server
    stores: dict[str, dict[str, list[Store]]] = {}  # daemon -> host name -> what its servers were seen to use
    empty_permission: EmptyPermission | None = None
    without_data: list[str] = []  # the daemons of the current version that were refused for starting empty
    wrong_port_ts: dict[str, int] = {}  # daemon -> since when a new instance listens elsewhere than expected
    maintenance: Maintenance = Maintenance()
    scaling: dict[str, Scaling] = {}
    completed: dict[str, Completion] = {}
    place: Places = {}
    ports: Ports = {}
    runs: dict[str, Run] = {}
    migrated: dict[str, dict[str, int]] = {}  # command -> the `fills` of its last successful run
    cron: dict[str, Cron] = {}
    backups: dict[str, Cron] = {}  # by volume
    removed: list[str] | None = None  # the versions it had when it was removed; any other one brings it back
    hosts: list[str] = []  # the role's current and former nodes
    renewed_ts: int = 0  # when the last node got a changed template
    watch: Watch | None = None  # of the latest update
    previous_watch: Watch | None = None  # it resumes if that update is undone
    left_data: dict[str, LeftData] = {}  # by version
    data_check: DataCheck | None = None
    receipts: list[Receipt] = []  # oldest first
    clock_shift_ms: int = 0  # a copy of the cluster's

    def used_stores(self) -> dict[str, list[Store]]:
        """Return what each daemon's servers were last seen to use, on whichever node."""
        return {daemon: list(chain(*by_node.values())) for daemon, by_node in self.stores.items()}

    def will_start(self, daemon: str) -> bool:
        """Return whether an update will start the daemon. Between its stop and its start, it has no instance."""
        if self.update is None or self.update.growing not in self.slots:
            return False
        return daemon in self.slots[self.update.growing].daemons and bool(self.update.goals.get(daemon))

    def pause_of(self, command: str) -> Override | None:
        """Return the override that pauses a scheduled job, if there is one."""
        override = self.overrides.get(schedule_key(command))
        return override if override is not None and override.count == 0 else None

    @property
    def verdicts(self) -> list[Verdict]:
        return [watch.verdict for watch in (self.previous_watch, self.watch) if watch is not None]


class Mode(_Fixed, frozen=True, kw_only=True):
    mode: Literal["active", "drain", "maintenance"]
    ts: int
    until_ts: int | None = None  # of maintenance; the deadline of a drain
    by: str = ""
    drained: bool = False


class Move(_Fixed, frozen=True, kw_only=True):
    """An instance that starts on `target`, so that one on `source` can stop."""

    role: str
    daemon: str
    source: str
    target: str
    target_count: int  # of the daemon's instances there, with the new one
    started_ts: int


class Rebalancing(_State, kw_only=True):
    """The stored state of rebalancing. See the scheduler's `rebalancing.py`."""

    not_before_ts: int
    not_before: dict[str, int] = {}  # host name -> when it may get an instance, if that is later
    unusable: list[str] = []  # the nodes that could get none in the last round
    daemons: list[str] = []  # `ROLE/DAEMON` of those that are spread unevenly
    move: Move | None = None


class ClusterState(_State, kw_only=True):
    """Persistent cluster-wide state."""

    modes: dict[str, Mode] = {}
    forgotten: dict[str, int] = {}  # host name or machine id -> when it left the cluster
    died: dict[str, int] = {}  # host name -> when it was found dead
    moved_ts: int = 0  # time of the last rescheduling after a mass node failure
    released: dict[str, dict[str, int]] = {}  # host name -> port -> when it became free
    volumes: dict[str, VolumePin] = {}  # by `SANDBOX/NAME`; a pin outlives its role, as the data does
    returning: list[str] = []  # nodes that are no longer dead, but cannot be given their instances back yet
    admitted: dict[str, int] = {}  # when a name left `forgotten`, so that merging an older schedule does not undo it
    deleted_volumes: dict[str, int] = {}  # until one is created again: a copy that is left of it is stale
    volume_operations: dict[str, Operation] = {}  # by id
    rebalancing: Rebalancing | None = None
    allowed_domains: dict[str, DomainAllowance] = {}
    clock_shift_ms: int = 0  # by how much steps of the clock have moved all times; see the scheduler's `clock_steps.py`

    def volumes_on(self, host: str) -> list[str]:
        return sorted(key for key, pin in self.volumes.items() if pin.host == host)

    def forget(self, names: Iterable[str], now: int) -> None:
        for name in names:
            self.forgotten[name] = max(now, self.admitted.pop(name, 0) + 1)
            self.modes.pop(name, None)

    def admit(self, names: Iterable[str], now: int) -> None:
        for name in names:
            self.admitted[name] = max(now, self.forgotten.pop(name, 0))


class Parent(msgspec.Struct, frozen=True):
    """A schedule this round starts from."""

    hash: str
    timestamp: int
    data: Mapping[str, Any]
    superseded: bool = False  # a majority has elected a later leader, and minorities may not decide

    def state(self, role: str) -> object:
        return found_at(self.data, "state", role)


def read_parents(document: Mapping[str, Any]) -> list[Parent]:
    """Return the input's `parents` with their `parent_info`, newest first."""
    pairs = zip(document.get("parents") or (), document.get("parent_info") or (), strict=False)
    epochs = [info.get("epoch", 0) for info in document.get("parent_info") or ()]
    latest = 0 if found_at(document, "partition", "minority_allowed") else max(epochs, default=0)
    parents = [
        Parent(str(info["hash"]), int(info["timestamp"]), data, info.get("epoch", 0) < latest) for data, info in pairs
    ]
    return sorted(parents, key=lambda parent: (-parent.timestamp, parent.hash))


class InvalidState(Exception):
    """The state of a role cannot be read: it is frozen, never started from nothing."""


def plain(state: RoleState | ClusterState) -> dict[str, Any]:
    document: dict[str, Any] = msgspec.to_builtins(state)
    return document


# Merging. The order of the parents does not matter.


def merge_role(role: str, parents: Sequence[Parent], deployed: Mapping[str, str | None]) -> RoleState | None:
    """Return the role's state, None if no parent has one.

    Args:
        parents: newest first.
        deployed: host name -> hash of the schedule that the node reports as deployed.
    """
    try:
        states = [
            (parent, msgspec.convert(value, RoleState))
            for parent in parents
            if (value := parent.state(role)) is not None
        ]
    except msgspec.ValidationError as error:
        raise InvalidState(str(error)) from error
    if len(states) < 2:
        return states[0][1] if states else None
    every = [state for _, state in states]
    # Going back to a superseded leader's step of an update would repeat its migration.
    latest_ts = max((_changed_ts(state) for parent, state in states if not parent.superseded), default=-1)
    current = [state for parent, state in states if not parent.superseded or _changed_ts(state) > latest_ts]
    chosen = max(current, key=lambda state: (state.version_ts, version_key(state.version), state.version))
    update = _merge_updates(current, chosen)
    # A run that it has not released was either never stored by a majority, or is known to its successor.
    runs = [
        {id: run for id, run in state.runs.items() if run.stored_by is None or not parent.superseded}
        for parent, state in states
    ]
    # Take slots, placements and ports from one parent: the one whose update continues, else the chosen version's.
    base = next((state for state in current if update is not None and state.update == update), chosen)
    by_hash = {parent.hash: state for parent, state in states if state in current}
    merged = msgspec.structs.replace(
        base,
        version=chosen.version if update is None else base.version,
        version_ts=chosen.version_ts,
        dismissed_ts=max(state.dismissed_ts for state in every),
        served=any(state.served for state in every),
        update=update,
        failed=_best((state.failed for state in current), lambda one: (one.ts, one.reason)),
        auto_update=max(
            (state.auto_update for state in every if state.auto_update),
            key=lambda auto: (auto[1], not auto[0]),
            default=None,
        ),
        overrides=_best((state.overrides for state in every), lambda one: (one.ts, -(one.count or 0), one.by)),
        maintenance=max((state.maintenance for state in every), key=lambda mode: (mode.ts, mode.services)),
        scaling=_best((state.scaling for state in every), lambda one: (one.count, one.changed_ts)),
        cron=_best((state.cron for state in every), lambda one: (one.last_ts, one.run or "")),
        backups=_best((state.backups for state in every), lambda one: (one.last_ts, one.run or "")),
        runs=_best(runs, lambda one: (one.stored_by is None, one.started_ts, one.host, one.abandoned)),
        hosts=sorted({host for state in every for host in state.hosts}),
    )
    merged.receipts = _merge_receipts(every, base, merged.runs)
    merged.place, merged.ports = _merge_places(by_hash, current[0], merged.slots, deployed)
    return merged


def _merge_receipts(states: Sequence[RoleState], base: RoleState, runs: Mapping[str, Run]) -> list[Receipt]:
    """Return the receipts whose effect has lasted: those of the merged runs, and the base's other ones."""
    of_base = [receipt for receipt in base.receipts if receipt.message not in base.runs.keys() - runs.keys()]
    of_runs = [receipt for state in states for receipt in state.receipts if receipt.message in runs]
    return list(dict.fromkeys([*of_base, *of_runs]))


def _changed_ts(state: RoleState) -> int:
    """Return when an update last began or ended."""
    return max(state.version_ts, state.retired_ts or 0, state.update.started_ts if state.update is not None else 0)


def _merge_updates(states: Sequence[RoleState], chosen: RoleState) -> Update | None:
    updates = [state.update for state in states if state.update is not None]
    if not updates:
        return None
    newest = max((update.started_ts, update.id) for update in updates)
    same = [update for update in updates if (update.started_ts, update.id) == newest]
    if len(updates) < len(states) and newest[0] <= chosen.version_ts:
        return None
    # The one further back skips nothing.
    return min(same, key=lambda update: (update.step, sum(update.goals.values()), not update.backward))


def _latest(times: Iterable[Mapping[str, int]]) -> dict[str, int]:
    return _best(times, lambda at: at)


def _best(parts: Iterable[Mapping[str, T]], key: Callable[[T], Any]) -> dict[str, T]:
    """Return the greatest value of all parts for each name."""
    found: dict[str, T] = {}
    for part in parts:
        for name, value in part.items():
            if name not in found or key(value) > key(found[name]):
                found[name] = value
    return dict(sorted(found.items()))


def _merge_places(
    by_hash: Mapping[str, RoleState], newest: RoleState, slots: Mapping[str, Slot], deployed: Mapping[str, str | None]
) -> tuple[Places, Ports]:
    """Take each node's placements from the parent it has applied, else the newest. Those of other versions
    are dropped.
    """
    hosts = {
        host
        for state in by_hash.values()
        for by_slot in state.place.values()
        for counts in by_slot.values()
        for host in counts
    }
    place: Places = {}
    ports: Ports = {}
    for host in sorted(hosts):
        source = by_hash.get(deployed.get(host) or "", newest)
        for daemon, by_slot in source.place.items():
            for slot, counts in by_slot.items():
                if host not in counts or source.slots.get(slot) != slots.get(slot):
                    continue
                place.setdefault(daemon, {}).setdefault(slot, {})[host] = counts[host]
                known = source.ports.get(daemon, {}).get(slot, {}).get(host)
                if known:
                    ports.setdefault(daemon, {}).setdefault(slot, {})[host] = known
    return place, ports


def cluster_state(schedule: Mapping[str, Any]) -> ClusterState:
    """Read all entries that this release understands. A later release's value in one must not cost the others."""
    stored = found_at(schedule, "state", "_cluster") or {}
    with contextlib.suppress(msgspec.ValidationError):
        return msgspec.convert(stored, ClusterState)
    readable = {}
    for name, table in stored.items() if isinstance(stored, Mapping) else ():
        if isinstance(table, Mapping) and not _is_readable(name, table):
            table = {key: entry for key, entry in table.items() if _is_readable(name, {key: entry})}
        if _is_readable(name, table):
            readable[name] = table
    return msgspec.convert(readable, ClusterState)


def _is_readable(name: str, value: object) -> bool:
    try:
        msgspec.convert({name: value}, ClusterState)
    except msgspec.ValidationError:
        return False
    return True


def merge_cluster(parents: Sequence[Parent]) -> ClusterState:
    """Merge the cluster-wide state."""
    states = [cluster_state(parent.data) for parent in parents]
    careful = {"drain": 2, "maintenance": 1, "active": 0}
    released = _best((state.released for state in states), lambda ports: max(ports.values(), default=0))
    forgotten, admitted = _latest(state.forgotten for state in states), _latest(state.admitted for state in states)
    deleted = _latest(state.deleted_volumes for state in states)
    pins = merge_pins((state.volumes for state in states), deleted)
    return ClusterState(
        modes=_best((state.modes for state in states), lambda one: (one.ts, careful[one.mode])),
        forgotten={name: at for name, at in forgotten.items() if at > admitted.get(name, -1)},
        admitted=admitted,
        deleted_volumes={key: at for key, at in deleted.items() if key not in pins or pins[key].state is State.CHOSEN},
        died=_latest(state.died for state in states),
        moved_ts=max((state.moved_ts for state in states), default=0),
        released=released,
        allowed_domains=_best((state.allowed_domains for state in states), lambda entry: (entry.ts, entry.role or "")),
        volumes=pins,
        volume_operations=merge_operations(state.volume_operations for state in states),
        rebalancing=next((state.rebalancing for state in states if state.rebalancing), None),
        clock_shift_ms=max((state.clock_shift_ms for state in states), key=abs, default=0),
        returning=sorted({host for state in states for host in state.returning}),
    )
