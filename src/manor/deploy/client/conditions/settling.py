"""Decide how a change ends once the scheduler has nothing left to do for it. No I/O; times are monotonic seconds."""

from __future__ import annotations

from collections.abc import Collection, Hashable, Sequence
from dataclasses import dataclass, field
from typing import Final

from manor.deploy.client.conditions.reports import reported_age_s
from manor.deploy.client.snapshot import ClusterView
from manor.deploy.client.timeouts import STAYS_UP_S
from manor.model.health.instance_history import STABLE_AFTER_MS
from manor.model.limits import RESTART_WITHIN_S
from manor.model.responses import Cutover, InstanceInfo, Kind, Problem, RoleInfo

_LINGERS_S: Final = 3.0  # `keepalive_time` plus `keepalive_timeout` of the ingress
_WORKERS_EXIT_WITHIN_S: Final = 3600.0  # lithos kills them after their grace period, unless it is down
_RETRIED_FOR_S: Final = 20.0
_RETRIED_BESIDE_OTHERS_FOR_S: Final = 60.0  # a database without a health check counts as ready while it initialises


@dataclass
class StateAges:
    """Tells how long things have been in their states. Give it every snapshot, or a change may be missed."""

    _entered_at: dict[Hashable, tuple[object, float]] = field(default_factory=dict)

    def observe(self, key: Hashable, state: object, entered_at: float) -> None:
        """Record a state. `entered_at` counts only if it is a new one."""
        if key not in self._entered_at or self._entered_at[key][0] != state:
            self._entered_at[key] = state, entered_at

    def observe_instance(self, view: ClusterView, instance: InstanceInfo, now: float) -> Hashable:
        """Record an instance's state, and return its key. A report shows the age only up to the time it was sent."""
        key = instance.node, instance.name
        self.observe(key, (instance.state, instance.restarts), now - reported_age_s(view, instance))
        return key

    def seconds(self, key: Hashable, now: float) -> float:
        return now - self._entered_at[key][1]

    def has_stayed_up(self, key: Hashable, now: float) -> bool:
        """A process without a port or a check is ready as soon as it starts, even if it is about to crash."""
        return self.seconds(key, now) >= STAYS_UP_S


@dataclass
class CutoverWait:
    """Follows a role's `cutover`, from the moment at which its new version is ready."""

    nodes: set[str] | None = None  # still awaited. One that has caught up stays so: later maps are other changes.
    _began_at: float = 0.0
    _applied_at: float | None = None

    def is_over(self, cutover: Cutover | None, now: float) -> bool:
        if cutover is None:
            self.nodes = None
            return True
        if self.nodes is None:
            self.nodes = set(cutover.nodes)
            self._began_at = now
        self.nodes.intersection_update(cutover.nodes)
        if self.nodes:
            return False
        if self._applied_at is None:
            self._applied_at = now
        return not cutover.lingers or now - self._applied_at >= _LINGERS_S

    def are_workers_overdue(self, now: float) -> bool:
        return now - self._began_at > _WORKERS_EXIT_WITHIN_S

    def is_overdue(self, now: float) -> bool:
        return bool(self.nodes) and now - self._began_at > RESTART_WITHIN_S


@dataclass
class Attempts:
    """Follows the restarts and failed migrations of a role, to tell a slow start from one that cannot succeed."""

    _began_at: float = 0.0
    _inherited: dict[str, int] | None = None  # the restarts of the crash loops that precede the update
    _failures: tuple[object, ...] = ()
    _failed_at: float = 0.0
    _blocked_since: float | None = None
    _unavailable: Collection[str] = ()
    _ages: StateAges = field(default_factory=StateAges)

    def observe(self, role: RoleInfo, failed_runs: Sequence[str], problems: Sequence[Problem], now: float) -> None:
        """Record the role's failures.

        `failed_runs` are the ids of the migrations that hold it up, and `problems` are the role's.
        """
        restarts = _restarts(role)
        if self._inherited is None:
            self._inherited = restarts if role.update else {}  # otherwise they are this very release's
            self._began_at = now
        self._unavailable = role.unproven
        for daemon, restart_count in role.unproven.items():
            self._ages.observe(daemon, (restart_count, role.ready, role.wanted), now)
        is_refused = any(problem.kind in (Kind.RENDER_FAILED, Kind.ROLE_FROZEN) for problem in problems)
        if is_refused or (restarts, failed_runs) != self._failures:
            self._failures = restarts, failed_runs
            self._failed_at = now
        looping = sum(loop.instances for loop in role.crash_loops.values())
        is_migrating = not failed_runs and any(job.running and job.schedule is None for job in role.jobs.values())
        is_starting = is_migrating or role.ready + looping < role.wanted  # perhaps what the failing ones need
        is_blocked = is_refused or (bool(looping or failed_runs) and not is_starting)
        if role.update or not is_blocked:
            self._blocked_since = None
        elif self._blocked_since is None:
            self._blocked_since = now

    def is_hopeless(self, progressed_at: float, *, is_alone: bool) -> bool:
        """Return whether it has failed again, long after everything else had come up. `is_alone`: nothing else runs."""
        if self._blocked_since is None:
            return False
        patience_s = _RETRIED_FOR_S if is_alone else _RETRIED_BESIDE_OTHERS_FOR_S
        return self._failed_at - max(self._blocked_since, progressed_at) >= patience_s

    def has_stayed_up(self, now: float) -> bool:
        return all(self._ages.has_stayed_up(daemon, now) for daemon in self._unavailable)

    def has_only_old_loops(self, role: RoleInfo, now: float) -> bool:
        """Return whether all is up, and nothing has crashed since the rollout began.

        A slow loop takes minutes to clear.
        """
        up = role.ready + sum(loop.between_crashes for loop in role.crash_loops.values())
        is_quiet = _restarts(role).items() <= (self._inherited or {}).items()
        return (
            bool(role.crash_loops) and up == role.wanted and is_quiet and now - self._began_at >= STABLE_AFTER_MS / 1000
        )


def _restarts(role: RoleInfo) -> dict[str, int]:
    return {daemon: loop.restarts for daemon, loop in role.crash_loops.items()}
