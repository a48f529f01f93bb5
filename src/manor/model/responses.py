"""Response types of the HTTP API, shared by the server, the CLI and the tests.

The OpenAPI document and the web UI's types are generated from these structs: after a change, run
`scripts/generate_api_types.py`. Times are milliseconds since 1970. The server sends every field; defaults let a client
decode the responses of the previous release, so a new field needs one.
"""

from enum import StrEnum
from typing import Any, Literal

from msgspec import UNSET, Struct, UnsetType, field

from manor.model.overtaking import UnchangedDeployment
from manor.model.reports import NodeReport
from manor.model.verdict import Verdict
from manor.model.volume_wait import VolumeWait

# Problems


class Kind(StrEnum):
    """Kinds of problems, causes before their symptoms. Alert rules match these names, so they never change."""

    NO_LEADER = "no_leader"
    MINORITY = "minority"
    NODE_DEAD = "node_dead"
    NODE_SILENT = "node_silent"
    NODE_UNMANAGED = "node_unmanaged"
    NODE_FORGOTTEN = "node_forgotten"
    AWAITING_SCHEDULE = "awaiting_schedule"
    VERWALTER_ERROR = "verwalter_error"
    NETWORK_BROKEN = "network_broken"
    PORT_CLOSED = "port_closed"
    STORAGE_UNAVAILABLE = "storage_unavailable"
    STORAGE_DEGRADED = "storage_degraded"
    STORAGE_FULL = "storage_full"
    NO_FAILOVER = "no_failover"
    STALE_COPY_WRITTEN = "stale_copy_written"
    ROLE_FROZEN = "role_frozen"
    RELEASE_UNUSABLE = "release_unusable"
    DAEMON_MISSING = "daemon_missing"
    RENDER_FAILED = "render_failed"
    UNPLACEABLE = "unplaceable"
    RELEASE_WORSE = "release_worse"
    CRASH_LOOP = "crash_loop"
    NOT_READY = "not_ready"
    REQUESTS_FAILING = "requests_failing"
    UPDATE_ROLLED_BACK = "update_rolled_back"
    UPDATE_STUCK = "update_stuck"
    JOB_FAILED = "job_failed"
    BACKUP_LATE = "backup_late"
    CERTIFICATE_FAILED = "certificate_failed"
    CERTIFICATE_EXPIRING = "certificate_expiring"
    DISK_FULL = "disk_full"
    LAYER_IN_MEMORY = "layer_in_memory"
    MEMORY_LOW = "memory_low"
    CPU_HIGH = "cpu_high"
    CLOCK_SKEW = "clock_skew"
    NODE_DRAINED = "node_drained"
    VERSION_SKEW = "version_skew"
    DATA_MISSING = "data_missing"


Severity = Literal["critical", "warning"]


class ProblemKey(Struct, frozen=True):
    """What identifies a problem."""

    kind: str
    role: str | None
    subject: str | None


class Problem(Struct, frozen=True, kw_only=True):
    """One thing that is wrong, on any number of nodes. `kind`, `role` and `subject` identify it."""

    # This is a `Kind`, or a kind that only a newer node knows.
    kind: str
    severity: Severity
    role: str | None = None
    # The subject is a daemon, command, version or error domain.
    subject: str | None = None
    # `node` is set if exactly one node is affected.
    node: str | None = None
    nodes: list[str] = []
    since: int
    message: str
    remedy: str
    # This is the command that the operator should run next.
    command: str | None = None
    # These two give each node's own error text and its affected instances.
    errors: dict[str, str] = {}
    instances: dict[str, list[str]] = {}
    # These are the daemon's domains if it has any, or else its role's.
    domains: list[str] = []

    # The problem that leads this one's incident. People are shown one entry for each incident.
    part_of: ProblemKey | None = None

    # Whether the rest of its incident already implies this problem.
    is_redundant: bool = False

    @property
    def key(self) -> ProblemKey:
        return ProblemKey(self.kind, self.role, self.subject)


class Problems(Struct, frozen=True, kw_only=True):
    """Everything that is wrong, critical problems first. An empty list means that the cluster is healthy."""

    at: int
    problems: list[Problem]


# The node and the election


class Leader(Struct, frozen=True, kw_only=True):
    id: str = ""
    name: str = ""
    hostname: str
    address: str | None = None


class Partition(Struct, frozen=True, kw_only=True):
    """How many of the known nodes this node can reach, itself included."""

    total: int = 1
    responsive: int = 1
    majority: bool = True
    minority_allowed: bool = False


class ShadowStatus(Struct, frozen=True, kw_only=True):
    ok: bool
    error: str | None
    last_ms: float


class SchedulerStatus(Struct, frozen=True, kw_only=True):
    engine: str | None = None
    directory: str | None = None
    hash: str | None = None
    last_ms: float = 0.0
    rounds: int = 0
    failures_in_row: int = 0
    warnings: list[str] = []
    shadows: dict[str, ShadowStatus] = {}


class Status(Struct, frozen=True, kw_only=True):
    """The state of one verwalter."""

    version: str = ""
    id: str = ""
    name: str = ""
    hostname: str = ""
    cluster: str = ""
    leader: Leader | None = None
    state: str = ""
    epoch: int = 0
    partition: Partition = Partition()
    schedule_id: str | None = None
    schedule_status: str = ""
    roles: int = 0
    failed_roles: list[str] = []
    orphaned_roles: list[str] = []
    silent_members: list[str] = []
    # These nodes were forgotten but still run. The responding node may be one of them.
    forgotten_nodes: list[str] = []
    scheduler: SchedulerStatus = field(default_factory=SchedulerStatus)
    errors: dict[str, str] = {}


class ElectionEvent(Struct, frozen=True, kw_only=True):
    at: int
    from_: str = field(name="from")
    to: str
    epoch: int
    reason: str


class Election(Struct, frozen=True, kw_only=True):
    state: str
    epoch: int
    leader: str | None
    votes: int | None
    needed: int
    counted: int
    fresh: bool
    may_stand: bool
    counts: dict[str, int]
    packets_dropped: dict[str, int]
    events: list[ElectionEvent]


# Nodes, roles and instances


class NodeMode(Struct, frozen=True, kw_only=True):
    """What an operator has set: `active`, `drain` or `maintenance`."""

    mode: str = "active"
    since: int | None = None
    until: int | None = None
    drained: bool = False


class NodeInfo(Struct, frozen=True, kw_only=True):
    """A node as the responding node sees it. Only the leader has the reports of all."""

    id: str = ""
    name: str = ""
    address: str | None = None
    is_self: bool = field(name="self", default=False)
    state: Literal["alive", "unmanaged", "suspect", "dead"] = "alive"
    silence_ms: int | None = None
    errors: dict[str, str] = {}
    report: NodeReport | None = None
    mode: NodeMode = NodeMode()
    instances: int = 0
    # These are dead members with the same host name, as after a reinstall.
    former_ids: list[str] = []
    # A node is ambiguous if another member has its name and address, and is not known to be dead yet.
    ambiguous: bool = False

    @property
    def protocol(self) -> int | None:
        """The node's protocol number, or None without a report."""
        return None if self.report is None else max(self.report.protocol, self.report.least_protocol)

    @property
    def reboot_pending(self) -> bool:
        return self.state == "alive" and self.report is not None and self.report.reboot_pending


class NodeOffer(Struct, frozen=True, kw_only=True):
    """What placement rules are matched against: a node's own facts, with those of roles.yaml."""

    # Unless the node has reported, its labels and capacity are not all known.
    reported: bool
    labels: dict[str, str]
    # The capacity excludes the reserved amounts. A resource that is not listed is unlimited.
    capacity: dict[str, float]
    is_dead: bool = False


class Phase(StrEnum):
    """Where an update stands. It follows from the kind and the fields of a `role_state.Update`.

    An update can be paused in any phase, and resumes in the same one.
    """

    # It runs its migrations, and replaces instances batch by batch. Next: any other phase but MIGRATING, or the end.
    PROGRESSING = "progressing"

    # A step's share is ready, and waits for its `hold`, for `verify` or for linked roles. Next: likewise.
    HOLDING = "holding"

    # Blue-green: the new instances serve, and the old ones stay for `keep-old`. Next: the end, on either version.
    SWITCHED = "switched"

    # It only repeats the current version's migrations, after a restore. Next: REVERTING, or the end.
    MIGRATING = "migrating"

    # It is being undone. Next: the end, on the old version.
    REVERTING = "reverting"


class WaitInfo(Struct, frozen=True):
    """What identifies a role's wait. `kind` is text, because a newer leader may know more kinds."""

    kind: str = ""
    subject: str = ""
    detail: str = ""


class Update(Struct, frozen=True, kw_only=True):
    """A rollout in progress."""

    from_: str = field(name="from", default="")
    to: str = ""
    step: str | None = None
    direction: str = "forward"
    paused: bool = False

    # This is prose for people. Programs read `phase`.
    waits_for: str | None = None
    reason: str | UnsetType | None = UNSET
    percent: int | float | UnsetType | None = UNSET
    rollback: bool | UnsetType = UNSET

    # Whether the action `proceed` is accepted.
    holding: bool | UnsetType = UNSET

    # A daemon that is awaited without a time limit, although it is past `up-timeout`, fails requests or has failed.
    overdue: str | UnsetType = UNSET

    # A daemon whose new instance is late or has failed, its lithos entry, and why the update is not rolled back.
    unready: str | UnsetType = UNSET
    unready_entry: str | UnsetType = UNSET
    kept_because: str | UnsetType = UNSET

    # Whether a later version may replace this update.
    awaits_fix: bool | UnsetType = UNSET

    # The responding node adds this. It is text, because a newer node may know more phases.
    reported_phase: str | UnsetType = field(name="phase", default=UNSET)

    @property
    def phase(self) -> Phase:
        """The reported phase. With a custom scheduler, only the direction is known."""
        by_direction = Phase.REVERTING if self.direction == "backward" else Phase.PROGRESSING
        return next((phase for phase in Phase if phase == self.reported_phase), by_direction)

    @property
    def is_paused_by_failure(self) -> bool:
        """Whether the scheduler has paused it. An operator's pause has no reason."""
        return self.paused and bool(self.reason)

    @property
    def needs_operator(self) -> bool:
        """Whether it cannot be expected to end by itself."""
        return self.paused or bool(self.overdue)


class FailedVersion(Struct, frozen=True, kw_only=True):
    """Why a version was rolled back. `manual`: an operator asked for it."""

    reason: str = ""
    entries: list[str] = []
    manual: bool | UnsetType = UNSET
    # One of the version's programs could not be run.
    cannot_start: bool | UnsetType = UNSET
    # These dead nodes had volumes that the version needs.
    dead_nodes: list[str] | UnsetType = UNSET
    # The old release failed in the same way, so this one does not count as failed.
    shared: bool | UnsetType = UNSET


class JobRun(Struct, frozen=True, kw_only=True):
    id: str
    node: str
    status: str
    exit: int | None
    last_line: str
    started: int
    ended: int | None


class JobInfo(Struct, frozen=True, kw_only=True):
    """A command of a role. `last` is its latest finished run; of one on several nodes, a failed one if any."""

    schedule: str | None = None
    next_at: int | None = None
    running: bool = False
    last: JobRun | None = None
    # This node went down during a run, which may still be going on.
    waits_for_node: str | UnsetType = UNSET
    # This says why no node could start a due run, for as long as none can.
    unplaced_reason: str | UnsetType = UNSET


class CrashLoop(Struct, frozen=True, kw_only=True):
    """The instances of one daemon that are in a crash loop. None of them counts as ready."""

    instances: int = 0
    between_crashes: int = 0
    restarts: int = 0


class Cutover(Struct, frozen=True, kw_only=True):
    """Why a new connection or task may still reach an instance that is no longer scheduled."""

    # These nodes have not applied the current service map.
    nodes: list[str] = []
    # It lasts for some seconds after that, because the ingress reuses connections.
    lingers: bool = False
    # The old instances of these daemons take work without connections, and have yet to exit.
    workers: list[str] = []


class QuietInfo(Struct, frozen=True, kw_only=True):
    """A role has the data of the project `source`, and may not connect to anything but its own services."""

    source: str
    # These daemons and scheduled jobs do not run meanwhile.
    stopped: list[str] = []


class RoleInfo(Struct, frozen=True, kw_only=True):
    """A role's versions and placement. `rollback_to` is absent if the scheduler has no `rollback` action."""

    nodes: list[str] = []
    sandbox: str | None = None
    version: str | None = None
    # The newest version comes first.
    versions: list[str] = []
    rollback_to: str | UnsetType | None = UNSET
    wanted: int = 0
    ready: int = 0
    # This counts the ready instances that have exited with 0 and stay stopped.
    completed: int = 0
    # Both are keyed by daemon. `given_up` says how an instance, its hook, health check or port failed for good.
    given_up: dict[str, str] = {}
    crash_loops: dict[str, CrashLoop] = {}

    # The restarts of a first version's daemons that are not available yet: only time can show that they stay up.
    unproven: dict[str, int] = {}
    cutover: Cutover | None = None
    title: str | None = None
    error: str | None = None

    # `waits_for` is prose for people, here and in `update`. Programs compare `wait_info`, unless a scheduler omits it.
    waits_for: str | None = None
    wait_info: WaitInfo | UnsetType = UNSET
    failed_versions: dict[str, FailedVersion] = {}
    bad_versions: dict[str, str] = {}
    # This says, by node, why rendering failed there.
    failed: dict[str, str | None] = {}
    orphaned: list[str] = []
    unplaced: dict[str, int] = {}
    unplaced_reasons: dict[str, str] = {}
    # The waits are keyed by daemon.
    volume_waits: dict[str, VolumeWait] = {}
    missing_daemons: dict[str, str] = {}
    update: Update | None = None
    # The verdict is on the latest release that was watched.
    verdict: Verdict | None = None
    # This is the latest deployment that changed nothing. It is absent if the scheduler records none.
    unchanged_deployment: UnchangedDeployment | UnsetType | None = UNSET
    jobs: dict[str, JobInfo] = {}
    # This is the role's `up-timeout`, if that is longer than the default.
    up_timeout_s: float | None = None
    # This says why the last restart was rolled back.
    restart_error: str | None = None
    # The routes of these services show the maintenance page.
    maintenance_services: list[str] = []
    quiet: QuietInfo | UnsetType = UNSET
    declared_by: str | None = None
    with_: list[str] = field(name="with", default_factory=list)
    volumes: dict[str, str] = {}

    @property
    def update_target(self) -> str | None:
        """The version that an update is moving forward to."""
        if self.update is None or self.update.direction != "forward":
            return None
        return self.update.to or None

    @property
    def destination(self) -> str | None:
        """The version that runs, or is being rolled out."""
        return self.update_target or self.version

    @property
    def has_served(self) -> bool:
        """Whether a release has come up. A first one that has failed stays in place without that."""
        return self.destination is not None and (bool(self.rollback_to) or self.ready >= self.wanted)

    @property
    def last_unchanged(self) -> int:
        """The `number` of the last unchanged deployment, or 0."""
        return self.unchanged_deployment.number if self.unchanged_deployment else 0

    @property
    def newest_version(self) -> str | None:
        """The newest version that the nodes keep, also of a role that was removed."""
        return next(iter(self.versions), None)

    @property
    def unsettled_version(self) -> str | None:
        """The version that an unchanged deployment must still follow, or repeating a failed one would succeed."""
        is_first_starting = self.rollback_to is None and (self.waits_for or self.unproven)
        is_changing_or_failing = self.update or self.cutover or self.crash_loops or self.given_up
        is_unsettled = self.ready < self.wanted or is_first_starting or is_changing_or_failing
        return self.destination if is_unsettled else None

    @property
    def is_in_roles_file(self) -> bool:
        """Whether roles.yaml or a custom scheduler declares the role, rather than its releases."""
        return bool(self.version) and self.declared_by != "release"


InstanceState = Literal["ready", "starting", "stopping", "failing", "pending", "unknown"]


class InstanceInfo(Struct, frozen=True, kw_only=True):
    """A scheduled instance. `pending`: lithos has not started it; `unknown`: its node does not report."""

    # The name has the form `SANDBOX/PROCESS.N`.
    name: str
    role: str
    daemon: str
    process: str
    version: str
    node: str
    state: InstanceState
    since: int | None = None
    restarts: int = 0
    error: str | None = None
    # An exited instance stays stopped. It has completed if its state is `ready`, and failed otherwise.
    exited: bool = False
    # In a crash loop the state is `failing`, even while the instance serves between two crashes.
    crash_loop: bool = False
    between_crashes: bool = False
    # The instance's starts keep failing before its program runs.
    cannot_start: bool | UnsetType = UNSET
    # This is the disk space of the files that the instance keeps outside volumes.
    layer_bytes: int | UnsetType = UNSET

    @property
    def is_up(self) -> bool:
        return self.state == "ready" or self.between_crashes


class OpenPorts(Struct, frozen=True, kw_only=True):
    """The TCP ports on which a ready instance listens. `loopback_ports` cannot be reached from outside of it."""

    ports: list[int] = []
    loopback_ports: list[int] = []
    ready_for_ms: int = 0


class CertificateInfo(Struct, frozen=True, kw_only=True):
    """A domain's TLS certificate. `due_since` is set while a new one is being ordered."""

    domain: str
    role: str | None = None
    source: Literal["acme", "own"] | None = None
    not_before: int | None = None
    not_after: int | None = None
    due_since: int | None = None
    retry_at: int | None = None
    error: str | None = None
    # This is the checksum of the certificate chain, if there is one.
    checksum: int | None = None


# Schedules and decisions


class StoredSchedule(Struct, frozen=True, kw_only=True):
    hash: str
    timestamp: int


class Change(Struct, frozen=True, kw_only=True):
    path: str
    op: Literal["add", "remove", "change"]
    old: Any
    new: Any


class Diff(Struct, frozen=True, kw_only=True):
    summary: list[str]
    changes: list[Change]


class RoundSummary(Struct, frozen=True, kw_only=True):
    """One run of the scheduler."""

    id: str
    at: int
    reason: str = ""
    changes: list[str] = []
    error: str | None = None
    took_ms: float = 0.0


class Decision(RoundSummary, frozen=True, kw_only=True):
    """A round of any leader. Without `has_details` only its outcome is known, because that leader is unreachable."""

    leader: str = ""
    # The round changed these nodes' parts of the schedule.
    nodes: list[str] = []
    has_details: bool = True


class Decisions(Struct, frozen=True, kw_only=True):
    """Newest first. `unreachable` names nodes whose history could not be searched."""

    decisions: list[Decision]
    truncated: bool = False
    unreachable: list[str] = []
    # This is true if the responding node stores rounds of its own.
    has_led: bool = False


class Replay(Struct, frozen=True, kw_only=True):
    same: bool
    error: str | None
    difference: Diff | None


class ShadowResult(Struct, frozen=True, kw_only=True):
    schedule: dict[str, Any] | None
    error: str | None
    last_ms: float
    difference: Diff | UnsetType = UNSET


class ExplainedDaemon(Struct, frozen=True, kw_only=True):
    wanted: int
    why: str
    versions: dict[str, int]
    # This is the count that `scale` sets for a `per-node` daemon.
    per_node: int | UnsetType = UNSET


class ExplainedInstance(Struct, frozen=True, kw_only=True):
    name: str
    node: str
    why: str
    state: str | None
    since: int | None
    restarts: int
    error: str | None


class Unplaced(Struct, frozen=True, kw_only=True):
    daemon: str
    count: int
    # This says, by node, why the daemon cannot run there.
    nodes: dict[str, str]


class Explanation(Struct, frozen=True, kw_only=True):
    """Why each instance of a role is where it is, and why the missing ones are nowhere."""

    daemons: dict[str, ExplainedDaemon]
    instances: list[ExplainedInstance]
    missing: list[Unplaced]
    update: str | None
    bad_versions: dict[str, str]
    log: list[str]


# Logs


class Deployment(Struct, frozen=True, kw_only=True):
    """One rendering of a role on a node."""

    at: int
    id: str
    role: str
    schedule: str
    # The result is `done`, `same`, `failed` or `dry-run`.
    result: str
    took_ms: float
    error: str | None
    log: str | None


class ChangeLine(Struct, frozen=True, kw_only=True):
    at: int
    hash: str
    text: str


class AuditEntry(Struct, frozen=True, kw_only=True):
    """A request that tried to change something, or the `result` of an action or call. `at` is in ISO 8601."""

    at: str
    who: str | None
    document: Any
    role: str | UnsetType | None = UNSET
    from_: str | UnsetType = field(name="from", default=UNSET)
    method: str | UnsetType = UNSET
    path: str | UnsetType = UNSET
    status: int | UnsetType = UNSET
    result: str | UnsetType = UNSET


class AuditedCall(Struct, frozen=True, kw_only=True):
    """A token's call to a node over SSH, as an `AuditEntry`. `from` is the login, and `result` the node's decision."""

    who: str | None
    role: str | None
    from_: str = field(name="from")
    document: dict[str, str]
    result: str


# Actions and sessions


class Ok(Struct, frozen=True, kw_only=True):
    ok: bool = True


class LastBackup(Struct, frozen=True, kw_only=True):
    """The state of the backup that precedes a volume's deletion."""

    running: bool = False
    error: str | None = None


class MarkedVolume(LastBackup, frozen=True, kw_only=True):
    """The state of a volume's part of a restore point."""

    # This is the method of the backup that was taken. It is empty if the continuous backup has sufficed.
    method: str = ""
    # This is the id of that backup.
    snapshot: str = ""
    # This says why a restore may refuse that backup.
    doubt: str = ""


class CurrentSchedule(Struct, frozen=True, kw_only=True):
    # The hash is empty until the node has a schedule.
    hash: str


class Restored(Ok, frozen=True, kw_only=True):
    hash: str
    timestamp: int


class ActionQueued(Struct, frozen=True, kw_only=True):
    registered: int


class Caller(Struct, frozen=True, kw_only=True):
    """The authenticated user. `acts_on` has glob patterns of the roles they may act on: none for a viewer."""

    name: str | None = None
    role: str | None = None
    acts_on: list[str] = []


class ErrorResponse(Struct, frozen=True, kw_only=True):
    error: str
