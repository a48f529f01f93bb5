"""The scheduler's state between rounds, and how the states of several parents are merged after a network partition.

It holds decisions and their times, and no measurements but a watch's evidence, so an idle round repeats the previous
schedule. During an upgrade, old and new leaders alternate: unknown fields are dropped, and each new field needs a
default that keeps the older version's decisions valid. For the same reason an update's phase is derived, never stored.
A `RoleState` enters and leaves a schedule only through `read_role_state` and `store_role_state`.

A merge takes the slots from one parent, because they only make sense together with its update. Operators' settings
are merged one by one, and the latest wins. Each node keeps the placements that it has applied.
"""

import contextlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import chain
from typing import Any, ClassVar, Final, Literal, TypeVar

import msgspec

from manor.model.allowed_domains import DomainAllowance
from manor.model.data_observation import DataObservation
from manor.model.declaration import PortRange
from manor.model.ingress.maintenance import Maintenance
from manor.model.open_port import OpenPort
from manor.model.overtaking import UnchangedDeployment
from manor.model.quiet_copy import QuietCopy, merge_copies
from manor.model.release import UpdateWatch
from manor.model.responses import Phase
from manor.model.schedule import LoginJob, found_at
from manor.model.verdict import Counts, Verdict
from manor.model.versions import version_key
from manor.model.volumes.merge import merge_operations, merge_pins
from manor.model.volumes.operation import Operation
from manor.model.volumes.pin import State, VolumePin
from manor.model.volumes.stores import Store

# daemon -> slot -> host name -> instances
Places = dict[str, dict[str, dict[str, int]]]

# daemon -> slot -> host name -> index -> variable -> port
Ports = dict[str, dict[str, dict[str, dict[str, dict[str, int]]]]]
T = TypeVar("T")
# A job that takes longer than this is a problem, and a node that is silent for longer is no longer awaited.
LONG_RUN_MS: Final = 3_600_000
# A node must have been usable for this long before an instance moves to it.
STABLE_MS: Final = 120_000


class _State(msgspec.Struct, kw_only=True, omit_defaults=True):
    """A mutable part of the state. Times end in `_ts` and are ms since 1970."""


class _Fixed(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A part that is replaced as a whole."""


class Setup(_Fixed, frozen=True, kw_only=True):
    """The launch settings of a daemon's instances or a command's jobs."""

    image: str
    config: str
    variables: dict[str, str] = {}
    # Each instance gets a port of its own for each of these variables.
    ports: dict[str, PortRange] = {}
    cpu: float | None = None
    memory: int | None = None
    volumes: list[str] = []
    exposed_ports: list[str] = []
    # `rules/shipped_volumes.py` explains these volumes.
    shipped_volumes: list[str] = []
    # This key stands for the image in the names of its writable layers.
    layer_key: str | None = None


class Slot(_Fixed, frozen=True, kw_only=True):
    """One version of a role, with a snapshot of what its instances were started with."""

    version: str
    daemons: dict[str, Setup] = {}
    commands: dict[str, Setup] = {}
    # This gives the suffix of each daemon's lithos entry, where that differs from the slot's name.
    suffixes: dict[str, str] = {}
    # This is the release's `role:` section, if the release declares the role.
    declaration: dict[str, Any] | None = None


class Predecessor(_Fixed, frozen=True, kw_only=True):
    """The TCP ports of a daemon's old instances, and how long those took to become ready."""

    ports: list[int] = []
    start_ms: int = 0

    # If the first health check passed, `start_ms` is only an upper bound.
    passed_first_check: bool = False


class Completion(_Fixed, frozen=True, kw_only=True):
    """The instances of a daemon that have all exited with 0."""

    entry: str
    count: int

    # For a `per-node` daemon, the ids of the nodes on which `count` instances have completed.
    nodes: list[str] = []

    # Some exited with an error instead, which their restart policy makes final.
    has_failed: bool = False


class UpdateFault(_State, kw_only=True):
    """A fault that has not ended its update. `updates/states.py` derives the update's state from it."""

    # The daemon or command that has the fault, or is awaited.
    subject: str = msgspec.field(name="unready")

    # Why the update is not rolled back, whether work on the data may be under way, and the fault once it is final.
    kept_because: str | None = None
    awaits_data: bool = False
    given_up: str | None = None

    # Requests fail, or `up-timeout` has passed.
    is_overdue: bool = False


class _Update(_State, kw_only=True, tag_field="kind"):
    """An update in progress, from slot `source` to slot `target`."""

    id: str
    source: str
    target: str
    started_ts: int

    # The index of the current step. An implicit step after the declared ones replaces all remaining instances.
    step: int = 0
    step_ts: int = 0

    # How many instances of each daemon are requested in the growing slot, and from when `up-timeout` counts.
    goals: dict[str, int] = {}
    goal_ts: int = 0
    # The instances by node: of each daemon at the start, and of those that lack room; see `rules/shortages.py`.
    placed_before: dict[str, dict[str, int]] = {}
    shortages: dict[str, dict[str, int]] = {}
    paused_ts: int | None = None

    # Why it was reverted or paused. It is None if an operator did that.
    reason: str | None = None
    auto: bool = False

    # The target is an earlier version, at the request of an operator or a watch. Such an update still moves forward.
    rollback: bool = False

    # A node still has failing instances of an earlier release under the new entry names.
    names_in_use: bool = False

    # The target's changed daemons that have been ready on a volume.
    served: list[str] = []
    predecessors: dict[str, Predecessor] = {}

    # The completions of the source that those of the target have replaced.
    completed_before: dict[str, Completion] = {}

    # How many starts of each daemon do not count as failures, because a service that it needs was down.
    excused_starts: dict[str, int] = {}

    # Every kind can have a fault, because a pause that exceeds `pause-limit` is one.
    fault: UpdateFault | None = None

    # The `count` of the observation that has to confirm a decision.
    awaited_observation: int | None = None

    @property
    def is_paused(self) -> bool:
        return self.paused_ts is not None

    @property
    def is_paused_by_failure(self) -> bool:
        return self.is_paused and self.reason is not None

    @property
    def is_holding(self) -> bool:
        """Return whether the step's share has been reached. That stays true after a blue-green switch."""
        return isinstance(self, ForwardUpdate) and self.hold_ts is not None

    @property
    def growing(self) -> str:
        return self.source if isinstance(self, RevertingUpdate) else self.target

    @property
    def shrinking(self) -> str:
        return self.target if isinstance(self, RevertingUpdate) else self.source


class _WithSteps(_Update, kw_only=True):
    # When it began to wait for nodes that lack an image.
    image_ts: int | None = None

    # The id of the step's job.
    run: str | None = None

    # Since when each daemon has had a new instance that listens, but has not passed its health check.
    unready_ts: dict[str, int] = {}


class ForwardUpdate(_WithSteps, kw_only=True, tag="forward"):
    """Takes the declared steps, and replaces the source's instances with the target's."""

    # When the step's share was reached, and whether an operator has ended its hold.
    hold_ts: int | None = None
    proceed: bool = False

    # When a blue-green update moved the traffic to the target.
    switched_ts: int | None = None

    @property
    def phase(self) -> Phase:
        if self.switched_ts is not None:
            return Phase.SWITCHED
        return Phase.PROGRESSING if self.hold_ts is None else Phase.HOLDING


class MigrationUpdate(_WithSteps, kw_only=True, tag="only_migrations"):
    """Repeats the current version's migrations, and replaces no instance."""

    phase: ClassVar[Phase] = Phase.MIGRATING


class RevertingUpdate(_Update, kw_only=True, tag="backward"):
    """Undoes an update of another kind, and takes no more of its steps."""

    phase: ClassVar[Phase] = Phase.REVERTING

    # What it undoes is a `MigrationUpdate`.
    only_migrations: bool = False


AdvancingUpdate = ForwardUpdate | MigrationUpdate
Update = AdvancingUpdate | RevertingUpdate


def as_reverting(update: Update) -> RevertingUpdate:
    shared = {name: getattr(update, name) for name in _Update.__struct_fields__}
    return RevertingUpdate(**shared, only_migrations=has_only_migrations(update))


def has_only_migrations(update: Update) -> bool:
    """Return whether an update only repeats migrations, or undoes one that did."""
    return update.only_migrations if isinstance(update, RevertingUpdate) else isinstance(update, MigrationUpdate)


class Failure(_Fixed, frozen=True, kw_only=True):
    """Why a version was rolled back, and the lithos entries whose logs explain it."""

    ts: int
    reason: str
    entries: list[str] = []

    # An operator rolled it back, with the token of this name if that is known.
    manual: bool = False
    by: str = ""

    # One of its programs could not be executed.
    cannot_start: bool = False

    # These nodes had volumes that it needs, so the failure says nothing against the version.
    dead_nodes: list[str] = []

    # The daemon that did not come up, and whether it crashed.
    daemon: str = ""
    crashed: bool = False

    # The old release then failed in the same way, so this one does not count as failed.
    is_shared: bool = False

    @property
    def is_own_fault(self) -> bool:
        return not (self.manual or self.dead_nodes or self.is_shared)


class LeftData(_Fixed, frozen=True, kw_only=True):
    """How a release left the project's data, and what later updates did to it. See `updates/comparison.py`."""

    # These two fields are copied from a `DataObservation`.
    schemas: dict[str, str] = {}
    unobserved: str = ""
    # `doubt` says why a change might have gone unnoticed, and `rewritten` names a file that was changed.
    doubt: str = ""
    rewritten: str = ""


class DataCheck(_State, kw_only=True):
    """The observation of a project's data; see the scheduler's `data_checks.py`."""

    # The id of the last update that was followed, and its stage when a request was last due.
    update: str = ""
    stage: Literal["begun", "migrated", "ended"] = "begun"

    # These three fields go into each `DataRequest`.
    baseline: str = ""
    entries: dict[str, tuple[str, ...]] = {}
    job_volumes: tuple[str, ...] = ()

    # How many requests were made, and the id of the one that awaits its responses.
    count: int = 0
    pending: str = ""
    requested_ts: int = 0
    latest: DataObservation = DataObservation()
    observed_ts: int = 0

    # When an observation last showed work on the data, and which.
    worked_ts: int = 0
    last_work: str = ""

    # The data as the update found it.
    before: LeftData | None = None


class Fallback(_Fixed, frozen=True, kw_only=True):
    """A release that a watched one may be rolled back to."""

    version: str
    # These daemons have been replaced since that release.
    changed: list[str] = []
    # This says what showed that the project has data.
    risk: str | None = None


class Baseline(_State, kw_only=True):
    """What the old release did before an update, by daemon. It is measured once."""

    since_ts: int
    until_ts: int
    counts: dict[str, Counts] | None = None
    just_before: dict[str, Counts] = {}

    # The daemons that had no ready instance, as `ROLE/DAEMON`.
    down: list[str] = []
    # The nodes reported restarts of these daemons.
    restarted: list[str] = []


class Watch(_State, kw_only=True):
    """The comparison of a release with an earlier one; see the scheduler's `watch.py`."""

    verdict: Verdict
    settings: UpdateWatch = UpdateWatch()
    baseline: Baseline
    fallback: Fallback

    # The fallback of the previous release, if its watch was cut short.
    earlier: Fallback | None = None

    # Since when requests and crashes count. Each is None during an interruption, and resumes `settle_ms` after it.
    requests_ts: int | None = None
    crashes_ts: int | None = None
    settle_ms: int = 0

    # The crashes of these daemons are ignored, because a changed dependency was down.
    excused: list[str] = []
    # This maps each unchanged daemon to the changed ones that it depends on.
    changed_behind: dict[str, list[str]] = {}

    # When it first looked worse, and when the evidence last confirmed that.
    suspected_ts: int | None = None
    confirmed_ts: int | None = None
    # `Update` explains its field of the same name.
    awaited_observation: int | None = None
    # The verdict's evidence last changed at this time.
    noted_ts: int = 0
    # This says why the release can no longer pass.
    doubt: str | None = None
    # The rollback that this watch caused was complete at this time.
    returned_ts: int | None = None

    @property
    def changed(self) -> list[str]:
        return (self.earlier or self.fallback).changed

    @property
    def step_ts(self) -> int | None:
        """Since when the evidence has to confirm a suspicion again. None without one."""
        return None if self.suspected_ts is None else max(self.suspected_ts, self.confirmed_ts or 0)

    @property
    def is_rolling_back(self) -> bool:
        return self.verdict.outcome == "rolled back" and self.verdict.fallback is not None and self.returned_ts is None


class Override(_Fixed, frozen=True, kw_only=True):
    """An operator's instance count; None means as declared."""

    count: int | None
    ts: int
    by: str = ""
    # The action `Scale` explains this field.
    removes: bool = False


def schedule_key(command: str) -> str:
    """Return the key of a scheduled job in `overrides`. It does not inherit the count of a daemon of the same name."""
    return f"{command}/schedule"


class Scaling(_Fixed, frozen=True, kw_only=True):
    count: int
    changed_ts: int = 0

    # The tokens that the last scaling step left in the rate limit's bucket.
    left: float = 0.0
    low_since: int | None = None
    low_max: int = 0


class FirstRun(_Fixed, frozen=True, kw_only=True):
    """Where the instances of an entry were started; see `scheduler/roles/first_runs.py`."""

    # This maps each host name to its boot id at the time.
    boots: dict[str, str] = {}

    # The most instances that each node has had, and the most that were wanted. Only a move adds places beyond those.
    places: dict[str, int] = {}
    wanted: int = 0

    # It has moved, or is a server.
    is_over: bool = False


class Run(_Fixed, frozen=True, kw_only=True):
    """A one-shot job that was requested and is not known to have finished."""

    command: str
    host: str
    started_ts: int
    deadline_ts: int
    args: list[str] = []
    slot: str = "a"

    # No timeout stops it. Its deadline then only limits the wait for a node that does not report it.
    is_unlimited: bool = False

    # A `BackupJob`, which runs in place of a command of the image.
    backup: dict[str, Any] | None = None

    # The nodes that have stored the run. It is None once a majority has, and only then may the run start.
    stored_by: list[str] | None = None

    # It counts as failed and must not start any more, but it may still be running.
    abandoned: bool = False

    # The user who starts it with `manor run`. Its node then only reports the result.
    started_by: str | None = None

    # For a migration, the `fill` of each volume before it started; see the scheduler's `migrations.py`.
    fills: dict[str, int] = {}


class Cron(_Fixed, frozen=True, kw_only=True):
    # This is the due time of the last run, or the time when the command was first known.
    last_ts: int
    run: str | None = None
    # Due runs have found no node since this time.
    unplaced_ts: int | None = None


class Receipt(_Fixed, frozen=True, kw_only=True):
    """An action that was applied. See the scheduler's `receipts.py`."""

    # A digest of the action, and the response's message. For a run, the message is its id.
    request: str
    message: str


class EmptyPermission(_Fixed, frozen=True, kw_only=True):
    """The daemons that may start with an empty database, until they have started in this version."""

    version: str
    daemons: list[str]


class DatabaseLogins(_State, kw_only=True):
    """The passwords that manor sets in a daemon's database; see the scheduler's `login_changes.py`.

    A set of login variables is named by `login_digest`.
    """

    # This is the set of the release that runs or is being rolled out.
    wanted: str
    # An operator has accepted this set for a release that is yet to come.
    allowed: str = ""
    # These are the ciphertexts of the sets that the database was given or had before that, the newest last.
    known: list[tuple[str, dict[str, str]]] = []
    # This is the generation of the daemon's volumes. Another one may have any of the known sets.
    generation: int = 0

    # The id of the update that changes the passwords, and so stops the clients first.
    update: str = ""
    # The database may not have the wanted set yet. `error` says why it cannot get it.
    is_due: bool = False
    job: LoginJob | None = None
    error: str = ""


class RoleState(_State, kw_only=True):
    """A role's persistent state."""

    version: str
    version_ts: int
    slot: str = "a"
    slots: dict[str, Slot]

    # The version that served before this one, and those before that, oldest first.
    previous: str | None = None
    earlier: list[str] = []

    # This version was installed without an update, and has not been available yet.
    unproven: bool = False

    # When such a version was first ready. A failure of one of its instances clears this.
    came_up_ts: int | None = None

    # When the other slot was last dropped. The next update reuses its entry names.
    retired_ts: int | None = None

    # The settings of the last update within one version that was rolled back, and the reason.
    rejected_setups: dict[str, Setup] = {}
    restart_error: str | None = None

    # The pinned version, as last seen in the declaration.
    pin: str | None = None

    # Whether an instance was ever ready, so that a rollback is possible.
    served: bool = False
    update: Update | None = None

    # While a first version waits for its migrations: the time of the last attempt, the step, its job and the attempts.
    preparing_ts: int | None = None
    preparing: int = 0
    preparing_run: str | None = None
    preparing_tries: int = 0
    # This says why each command failed that is not tried again.
    preparing_errors: dict[str, str] = {}

    # The versions that were rolled back. An operator has acknowledged the failures before `dismissed_ts`.
    failed: dict[str, Failure] = {}
    dismissed_ts: int = 0
    # This is the latest deployment that changed nothing.
    unchanged_deployment: UnchangedDeployment | None = None

    # An operator's override of automatic updates, with its time.
    auto_update: tuple[bool, int] | None = None
    overrides: dict[str, Override] = {}
    # This maps a daemon to the volume on which it runs a database server.
    databases: dict[str, str] = {}
    listening: dict[str, OpenPort] = {}
    # This lists, by daemon and host name, the stores that its servers were seen to use.
    stores: dict[str, dict[str, list[Store]]] = {}
    # This lists the nodes that have the host paths of each daemon or command.
    homes: dict[str, list[str]] = {}
    empty_permission: EmptyPermission | None = None
    # This has the daemons whose passwords manor has been allowed to change.
    logins: dict[str, DatabaseLogins] = {}
    # These daemons of the current version were refused because they would start empty.
    without_data: list[str] = []
    # This says, by daemon, since when a new instance has listened on an unexpected port.
    wrong_port_ts: dict[str, int] = {}
    maintenance: Maintenance = Maintenance()
    scaling: dict[str, Scaling] = {}
    completed: dict[str, Completion] = {}
    # The first runs are keyed by lithos entry.
    first_runs: dict[str, FirstRun] = {}
    place: Places = {}
    # This counts, by daemon and host name, the writable layers that await an instance.
    vacancies: dict[str, dict[str, int]] = {}
    # This lists the draining nodes that each daemon has left without a ready successor.
    drained_from: dict[str, list[str]] = {}
    ports: Ports = {}
    runs: dict[str, Run] = {}
    # This has the `fills` of each command's last successful run.
    migrated: dict[str, dict[str, int]] = {}
    cron: dict[str, Cron] = {}
    # The backups are keyed by volume.
    backups: dict[str, Cron] = {}

    # The versions that the role had when it was removed. Any other version brings it back.
    removed: list[str] | None = None

    # The role's current and former nodes, and when one of them last got a changed template.
    hosts: list[str] = []
    renewed_ts: int = 0

    # The watch of the latest update. The previous one resumes if that update is undone.
    watch: Watch | None = None
    previous_watch: Watch | None = None
    # This is keyed by version.
    left_data: dict[str, LeftData] = {}
    data_check: DataCheck | None = None
    # The oldest receipt comes first.
    receipts: list[Receipt] = []

    # This is a copy of `ClusterState.clock_shift_ms`.
    clock_shift_ms: int = 0

    @property
    def phase(self) -> Phase | None:
        """Return the phase of the update, if there is one."""
        return None if self.update is None else self.update.phase

    @property
    def never_came_up(self) -> bool:
        """Whether the current version is a kept one that was forced in, only so that another could follow it."""
        return self.version in self.failed and bool(self.failed[self.version].daemon)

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


# A stored update is one flat object: a flag marks its kind, and its fault's fields stand beside its own.
_KIND_FLAGS: Final = ("backward", "only_migrations")


def read_role_state(document: object) -> RoleState:
    """Return the state that a schedule has for a role. Raises msgspec.ValidationError."""
    if isinstance(document, Mapping) and isinstance(update := document.get("update"), Mapping):
        kind = next((flag for flag in _KIND_FLAGS if update.get(flag)), "forward")
        fault = None if update.get("unready") is None else update
        document = {**document, "update": {**update, "kind": kind, "fault": fault}}
    return msgspec.convert(document, RoleState)


def store_role_state(state: RoleState) -> dict[str, Any]:
    """Return a role's state as a schedule has it."""
    document: dict[str, Any] = msgspec.to_builtins(state)
    if (update := document.get("update")) is not None:
        update |= update.pop("fault", {})
        if (kind := update.pop("kind")) in _KIND_FLAGS:
            update[kind] = True
    return document


class Mode(_Fixed, frozen=True, kw_only=True):
    mode: Literal["active", "drain", "maintenance"]
    ts: int

    # When maintenance ends, or the deadline of a drain.
    until_ts: int | None = None
    by: str = ""
    drained: bool = False


class Move(_Fixed, frozen=True, kw_only=True):
    """An instance that starts on `target`, so that one on `source` can stop."""

    role: str
    daemon: str
    source: str
    target: str

    # How many instances of the daemon the target has, including the new one.
    target_count: int
    started_ts: int


class Rebalancing(_State, kw_only=True):
    """The stored state of rebalancing. See the scheduler's `rebalancing.py`."""

    not_before_ts: int
    # This says when each host may get an instance, if that is later than `not_before_ts`.
    not_before: dict[str, int] = {}

    # The nodes that could not take an instance in the last round.
    unusable: list[str] = []

    # The daemons that are spread unevenly, as `ROLE/DAEMON`.
    daemons: list[str] = []
    move: Move | None = None


class ClusterState(_State, kw_only=True):
    """Persistent cluster-wide state."""

    modes: dict[str, Mode] = {}
    # This says when each host name or machine id left the cluster.
    forgotten: dict[str, int] = {}
    # This says when each host was found dead.
    died: dict[str, int] = {}
    # Instances were last rescheduled after a mass node failure at this time.
    moved_ts: int = 0
    # This says, by host name and port, when the port became free.
    released: dict[str, dict[str, int]] = {}
    # Pins are keyed by `SANDBOX/NAME`. A pin outlives its role, as the data does.
    volumes: dict[str, VolumePin] = {}
    # These nodes are no longer dead, but cannot get their instances back yet.
    returning: list[str] = []
    # This says when each name left `forgotten`, so that merging an older schedule does not put it back.
    admitted: dict[str, int] = {}

    # A deleted volume is listed until it is created again, so that a leftover copy is known to be stale.
    deleted_volumes: dict[str, int] = {}
    volume_operations: dict[str, Operation] = {}
    # The copies are keyed by sandbox.
    quiet_copies: dict[str, QuietCopy] = {}
    rebalancing: Rebalancing | None = None
    allowed_domains: dict[str, DomainAllowance] = {}
    # Clock steps have moved all stored times by this much; see the scheduler's `clock_steps.py`.
    clock_shift_ms: int = 0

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
    # A schedule is superseded if a majority has elected a later leader, and minorities may not decide.
    superseded: bool = False

    def state(self, role: str) -> object:
        return found_at(self.data, "state", role)


class InvalidState(Exception):
    """The state of a role cannot be read: it is frozen, never started from nothing."""


# Merging. The order of the parents does not matter.


def merge_role(role: str, parents: Sequence[Parent], deployed: Mapping[str, str | None]) -> RoleState | None:
    """Return the role's state, None if no parent has one.

    Args:
        parents: newest first.
        deployed: host name -> hash of the schedule that the node reports as deployed.
    """
    try:
        states = [(parent, read_role_state(value)) for parent in parents if (value := parent.state(role)) is not None]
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
        unchanged_deployment=max(
            (state.unchanged_deployment for state in every if state.unchanged_deployment),
            key=lambda one: (one.number, msgspec.json.encode(one)),
            default=None,
        ),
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
    merged.vacancies = _merge_vacancies(by_hash, current[0], deployed)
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
    return min(same, key=lambda update: (update.step, sum(update.goals.values()), update.phase is not Phase.REVERTING))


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


def _merge_vacancies(
    by_hash: Mapping[str, RoleState], newest: RoleState, deployed: Mapping[str, str | None]
) -> dict[str, dict[str, int]]:
    """Take each node's vacancies from the same parent as its placements, because together they count its layers."""
    vacancies: dict[str, dict[str, int]] = {}
    for state in by_hash.values():
        for daemon, counts in state.vacancies.items():
            for host, count in counts.items():
                if by_hash.get(deployed.get(host) or "", newest) is state:
                    vacancies.setdefault(daemon, {})[host] = count
    return vacancies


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
        quiet_copies=merge_copies(state.quiet_copies for state in states),
        rebalancing=next((state.rebalancing for state in states if state.rebalancing), None),
        clock_shift_ms=max((state.clock_shift_ms for state in states), key=abs, default=0),
        returning=sorted({host for state in states for host in state.returning}),
    )
