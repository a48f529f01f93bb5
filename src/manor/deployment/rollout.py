"""The core of following a rollout: observations of the cluster go in, events to show come out. It does no I/O."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from msgspec import UNSET

from manor.deployment.settling import Attempts, CutoverWait
from manor.model.names import name_nodes
from manor.model.responses import InstanceInfo, Kind, Problem, RoleInfo

FIRST_RELEASE_WITHIN_S: Final = 180.0  # without progress, unless `up-timeout` is longer
_LONG_PAUSE_S: Final = 30.0  # the default `max-wait`
LEADER_WITHIN_S: Final = 180.0
ROLLED_BACK_WITHIN_S: Final = 180.0
WAIT_SHOWN_AFTER_S: Final = 15.0  # shorter waits are the ordinary steps of an update
BLOCKING: Final = (Kind.ROLE_FROZEN, Kind.RENDER_FAILED, Kind.UNPLACEABLE, Kind.CRASH_LOOP)  # shown while waiting
PROBLEMS_MAX: Final = 10


@dataclass(frozen=True, slots=True)
class Observation:
    now: float  # seconds, monotonic
    roles: Mapping[str, RoleInfo]
    problems: Sequence[Problem] = ()
    instances: Sequence[InstanceInfo] | None = None  # None: not fetched this time


@dataclass(frozen=True, slots=True)
class Row:
    """The new state of a project, service or job."""

    name: str
    text: str
    percent: int | None = None
    is_detail: bool = False  # the scheduler's own words


@dataclass(frozen=True, slots=True)
class Trouble:
    """Something that holds up a rollout, or ends it. The output of `processes` explains it; `""` stands for all."""

    role: str
    cause: str
    processes: Sequence[str] = ()
    remedy: str = ""
    is_final: bool = False


@dataclass(frozen=True, slots=True)
class Progress:
    text: str
    percent: int | None = None
    done: bool = False
    failure: str | None = None


def leader_problem(problems: Sequence[Problem]) -> Problem | None:
    return next((one for one in problems if one.kind == Kind.NO_LEADER or one.subject == "leader"), None)


@dataclass
class _Followed:
    """What is remembered about one role."""

    version: str
    has_begun: bool = False
    was_overtaken: bool = False
    stages: set[object] = field(default_factory=set)
    wait: tuple[str | None, float] = (None, 0.0)  # what it waits for, and since when
    is_wait_shown: bool = False
    failed_at: float | None = None  # when its rollback was first seen
    earlier_runs: set[str] | None = None  # of jobs, which had ended before the rollout was followed
    old_processes: set[str] = field(default_factory=set)
    old_services: set[str] = field(default_factory=set)
    down_services: set[str] = field(default_factory=set)  # seen with a new instance, and with none that serves
    down_since: dict[str, float] = field(default_factory=dict)  # of those that still are
    old_counts: dict[str, int] = field(default_factory=dict)
    errors: dict[str, str] = field(default_factory=dict)  # service -> why a new instance is not ready
    unready: dict[str, tuple[float, str | None]] = field(default_factory=dict)  # since when, and the error shown
    troubled_since: dict[tuple[str, str | None], float] = field(default_factory=dict)
    explained: set[tuple[str, str | None]] = field(default_factory=set)
    attempts: Attempts = field(default_factory=Attempts)
    cutover: CutoverWait = field(default_factory=CutoverWait)


class Rollout:
    """Follows roles until each runs its target version. A row that was shown is not repeated, so flapping is silent."""

    def __init__(self, targets: Mapping[str, str], now: float) -> None:
        self.left = {name: _Followed(version) for name, version in targets.items()}
        self.results: dict[str, str] = {}  # of the roles that are done
        self._prefixed = len(targets) > 1
        self._progressed_at = self._led_at = now
        self._shown: set[Row] = set()
        self._latest: dict[tuple[str, bool], Row] = {}

    def observe(self, seen: Observation) -> list[Row | Trouble]:
        """Return what is new. The rollout is over after a final Trouble, or when `left` is empty."""
        events: list[Row | Trouble] = []
        if lost := leader_problem(seen.problems):
            for name, followed in self.left.items():
                followed.was_overtaken = False
                if seen.now - self._led_at > LEADER_WITHIN_S:
                    remedy = "The update continues afterwards; run this command again to follow it."
                    return [Trouble(name, lost.message, remedy=remedy, is_final=True)]
                events += self._if_new(Row(name, "waits for a leader"))
            return events
        self._led_at = seen.now
        for name, followed in list(self.left.items()):
            events += self._observe_role(name, followed, seen)
        is_updating = any(seen.roles[name].update for name in self.left if name in seen.roles)
        if self.left and not is_updating and self._has_stalled(seen):
            events.append(self._timeout(next(iter(self.left)), seen))
        return events

    def _has_stalled(self, seen: Observation) -> bool:
        """Return whether no role makes progress.

        While one role is still starting, the others may be failing for want of it.
        """
        up_timeouts_s = [role.up_timeout_s or 0 for name, role in seen.roles.items() if name in self.left]
        if seen.now - self._progressed_at > max([FIRST_RELEASE_WITHIN_S, *up_timeouts_s]):
            return True
        is_alone = not any(role.ready for role in seen.roles.values())
        return all(
            followed.attempts.is_hopeless(self._progressed_at, is_alone=is_alone) for followed in self.left.values()
        )

    def _observe_role(self, name: str, followed: _Followed, seen: Observation) -> Iterator[Row | Trouble]:
        role = seen.roles.get(name) or RoleInfo()
        waits_for = None if _failed_jobs(role, followed) else role.waits_for  # it quotes the output of each attempt
        if (stage := (role.version, role.ready, waits_for, bool(role.update))) not in followed.stages:
            followed.stages.add(stage)
            self._progressed_at = seen.now
        if _is_being_restored(role, seen.problems):
            self._progressed_at = seen.now
        problems = [one for one in seen.problems if one.role == name]
        state = summarize(role, followed.version, problems, project=name)
        instances = [instance for instance in seen.instances or () if instance.role == name]
        for service, down_s in _note_outages(followed, instances, seen.now).items():
            if down_s > _LONG_PAUSE_S:
                advice = "connections fail after `update.max-wait`, so raise that if it is shorter"
                yield Row(name, f"{service} did not serve for over {down_s:.0f} s; {advice}")
        overtaken = None
        if _destination(role) == followed.version:
            followed.has_begun = True
        elif followed.has_begun and state.failure is None:
            overtaken = _overtaken(role, followed.version)
        if overtaken and followed.was_overtaken:  # one response may come from a node that is just rejoining
            state = overtaken
        followed.was_overtaken = overtaken is not None
        is_way_back_blocked = any(old.cannot_start for old in instances if old.version != followed.version)
        if state.failure is not None and not is_way_back_blocked and _awaits_rollback(role, followed, seen.now):
            self._progressed_at = seen.now
            yield from self._if_new(Row(name, f"rolling back to {_destination(role)}"))
            return
        state = _settle(state, role, followed, problems, seen.now)
        if followed.cutover.nodes or _old_workers(role):  # these waits have limits of their own
            self._progressed_at = seen.now
        yield from self._if_new(Row(name, state.text, state.percent, is_detail=True), again=state.done)
        if state.failure is not None:
            yield _failure(name, role, followed, state.failure)
            return
        prefix = f"{name}/" if self._prefixed else ""
        rows = [*_job_rows(prefix, role, followed), *_service_rows(prefix, name, role, followed, seen)]
        news = [new for row in rows for new in self._if_new(row, again=state.done)]
        yield from news
        if not state.done:
            yield from self._wait_rows(name, role, followed, seen.now, has_news=bool(news))
        yield from _new_troubles(name, role, followed, problems, seen.now)
        if state.done:
            self.results[name] = state.text
            del self.left[name]

    def _wait_rows(
        self, name: str, role: RoleInfo, followed: _Followed, now: float, *, has_news: bool
    ) -> Iterator[Row]:
        """Yield a wait that lasts, and replace it once it is over. The schedule lags behind the services' rows."""
        waits_for = role.update.waits_for if role.update else role.waits_for
        if followed.cutover.nodes:
            waits_for = f"{name_nodes(followed.cutover.nodes)} to apply the new routes"
        elif _old_workers(role):
            waits_for = f"the old {_old_workers(role)} to exit"
        if waits_for != followed.wait[0] and followed.is_wait_shown:
            followed.is_wait_shown = False
            yield from self._if_new(Row(name, f"continuing with {followed.version}"), again=True)
        if waits_for != followed.wait[0] or has_news:
            followed.wait = (waits_for, now)
        elif waits_for and now - followed.wait[1] >= WAIT_SHOWN_AFTER_S:
            followed.is_wait_shown = True
            yield from self._if_new(Row(name, f"waits for {waits_for}"))

    def _if_new(self, row: Row, *, again: bool = False) -> Iterator[Row]:
        key = (row.name, row.is_detail)
        if row not in self._shown or (again and self._latest[key] != row):
            self._shown.add(row)
            self._latest[key] = row
            yield row

    def _timeout(self, name: str, seen: Observation) -> Trouble:
        role = seen.roles.get(name) or RoleInfo()
        unready = (Kind.CRASH_LOOP, Kind.NOT_READY)
        suspects = [one.subject for one in seen.problems if one.role == name and one.kind in unready and one.subject]
        processes = list(dict.fromkeys([*_failed_jobs(role, self.left[name]), *suspects]))
        remedy = (
            f"The cluster keeps trying. Fix the cause and deploy again; `{_logs_command(name, processes)}` shows more."
        )
        cause = f"does not come up{format_problems(role, name, seen.problems)}"
        return Trouble(name, cause, processes or [""], remedy, is_final=True)


def summarize(role: RoleInfo, version: str, problems: Sequence[Problem] = (), *, project: str = "") -> Progress:
    """Return how far a role is on its way to `version`, in the scheduler's words."""
    update, failed = role.update, role.failed_versions.get(version)
    option = f" -p {project}" if project else ""
    is_reverting = update is not None and update.direction == "backward" and update.from_ != version
    if failed or is_reverting:
        reason = (failed.reason if failed else update and update.reason) or "at an operator's request"
        return Progress("rolled back", failure=f"{version} was rolled back: {reason}")
    if update and update.paused and role.verdict and (role.verdict.version, role.verdict.outcome) == (version, "worse"):
        return Progress(
            "paused", failure=f"{version} was paused: {role.verdict.reason}; `manor rollback{option}` undoes it"
        )
    if update and update.paused and update.reason and update.to == version:  # an operator's pause has no reason
        return Progress("paused", failure=f"{version} was paused: {update.reason}; see `manor status`")
    if update and update.to == version and isinstance(update.overdue, str) and update.overdue in role.given_up:
        fault = f"{update.overdue} {role.given_up[update.overdue]}"
        return Progress("failed", failure=f"{version} does not serve: {fault}")
    if why := role.bad_versions.get(version):
        return Progress("refused", failure=f"{version} cannot be used: {why}")
    causes = [_cause(one) for one in problems if one.kind in BLOCKING]
    causes += [f"{node}: {error}" for node, error in role.failed.items()]
    trouble = f"; {causes[0]}" if causes else ""
    if update:
        waits = f", waits for {update.waits_for}" if update.waits_for else ""
        percent = int(update.percent) if isinstance(update.percent, int | float) else None
        return Progress(f"{update.step or 'updating'} to {version}{waits}{trouble}", percent)
    if role.version != version:
        return Progress(f"waits for {version} to begin{trouble}")
    if role.given_up:
        daemon, error = min(role.given_up.items())
        return Progress(
            "failed", failure=f"`{daemon}` {error}; deploy a fix, or run it again with `manor restart{option}`"
        )
    missing = "".join(f"; `{daemon}` is declared, but {why}" for daemon, why in role.missing_daemons.items())
    if role.waits_for:
        return Progress(f"waits for {role.waits_for}{trouble}")
    if missing and not role.wanted:
        return Progress("nothing to run", failure=f"nothing runs{missing}")
    is_crashing = any(one.kind == Kind.CRASH_LOOP for one in problems)  # it may be ready between two crashes
    if role.ready < role.wanted or is_crashing or (not role.wanted and role.rollback_to is UNSET):
        return Progress(f"{role.ready} of {role.wanted} ready{trouble}", 100 * role.ready // max(1, role.wanted))
    if not role.wanted and any(job.schedule for job in role.jobs.values()):
        return Progress(f"{version}, only scheduled jobs", 100, done=True)
    completed = f" ({role.completed} completed)" if role.completed else ""
    return Progress(f"{version}, {role.ready} of {role.wanted} ready{completed}{missing}", 100, done=True)


def _settle(state: Progress, role: RoleInfo, followed: _Followed, problems: Sequence[Problem], now: float) -> Progress:
    """Hold back success until the new instances have stayed up, and no traffic reaches the old ones."""
    failed = [role.jobs[name].last for name in _failed_jobs(role, followed) if role.waits_for]
    followed.attempts.observe(role, [run.id for run in failed if run], problems, now)
    is_current = role.version == followed.version and not (role.update or role.waits_for or state.failure)
    if is_current and followed.attempts.has_only_old_loops(role, now):
        note = f"the crash loop of {', '.join(role.crash_loops)} began earlier; see `manor status`"
        state = Progress(f"{followed.version}, {role.ready} of {role.wanted} ready; {note}", 100, done=True)
    if not state.done:
        followed.cutover = CutoverWait()
        return state
    if not followed.cutover.is_over(role.cutover, now):
        if followed.cutover.is_overdue(now):
            nodes = name_nodes(followed.cutover.nodes or (), "has", "have")
            cause = f"{followed.version} runs, but {nodes} not applied its routes and may still serve the old version"
            return Progress("not applied everywhere", failure=f"{cause}; see `manor status`")
        return Progress("waits for traffic to leave the old instances", 100)
    workers = _old_workers(role)
    if workers and followed.cutover.are_workers_overdue(now):
        return Progress("failed", failure=f"{followed.version} runs, but so does the old {workers}; see `manor status`")
    if workers:
        return Progress(f"waits for the old {workers} to exit", 100)
    if not followed.attempts.has_stayed_up(now):
        return Progress(f"waits for {', '.join(role.unproven)} to stay up", 100)
    return state


def _old_workers(role: RoleInfo) -> str:
    """Return the workers that an update has replaced and that still run, as text."""
    if role.update is not None or role.cutover is None:
        return ""
    return ", ".join(role.cutover.workers)


def is_rolling_back(role: RoleInfo, version: str) -> bool:
    """Return whether the update to a version is being undone, or the role is leaving it because it has failed."""
    update = role.update
    if update is None:
        return False
    if update.direction == "backward":
        return update.from_ != version
    return update.from_ == version and version in role.failed_versions


def _awaits_rollback(role: RoleInfo, followed: _Followed, now: float) -> bool:
    """Return whether the old release has yet to be back in force, and is still worth waiting for."""
    is_rerouting = followed.version in role.failed_versions and role.cutover is not None and bool(role.cutover.nodes)
    if not is_rolling_back(role, followed.version) and not is_rerouting:
        return False
    if followed.failed_at is None:
        followed.failed_at = now
    return now - followed.failed_at < ROLLED_BACK_WITHIN_S


def format_problems(role: RoleInfo, name: str | None, problems: Sequence[Problem]) -> str:
    """Return what the role waits for and the cluster's problems with it, as indented lines for an error."""
    found = [f"waits for {role.waits_for}"] if role.waits_for else []
    crashing = {one.subject for one in problems if one.role == name and one.kind == Kind.CRASH_LOOP}
    for problem in problems:
        is_symptom = problem.kind == Kind.NOT_READY and problem.subject in crashing
        if (problem.role == name and not is_symptom) or (problem.role is None and problem.severity == "critical"):
            found.append(f"{problem.message}; {problem.remedy}")
    return "".join(f"\n    {text}" for text in found[:PROBLEMS_MAX])


def _is_being_restored(role: RoleInfo, problems: Sequence[Problem]) -> bool:
    """Return whether a service waits for its data, which can take hours, and no node reports that this has failed."""
    has_failed = any((one.kind, one.subject) == (Kind.VERWALTER_ERROR, "backup") for one in problems)
    return not has_failed and any(wait.cause == "locked" for wait in role.volume_waits.values())


def _cause(problem: Problem) -> str:
    """Return a problem in words that stay the same while it lasts. A crash loop's own message counts the restarts."""
    if problem.kind == Kind.CRASH_LOOP and problem.subject:
        return f"{problem.subject} is in a crash loop"
    return problem.message.removeprefix(f"{problem.role}: ")


def _destination(role: RoleInfo) -> str | None:
    return role.update.to if role.update and role.update.direction == "forward" else role.version


def _overtaken(role: RoleInfo, version: str) -> Progress | None:
    """Return the result for a version that was rolling out earlier, if somebody has started another since."""
    if role.version == version:
        return Progress(f"{version}; an update to {_destination(role)} has started since", 100, done=True)
    if role.rollback_to == version:
        return Progress("replaced", failure=f"the update to {version} is over, but {role.version} runs")
    return None


def _failure(name: str, role: RoleInfo, followed: _Followed, cause: str) -> Trouble:
    failed = role.failed_versions.get(followed.version)
    if is_rolling_back(role, followed.version):
        reason = failed.reason if failed else "at an operator's request"
        cause = f"{followed.version} is being rolled back: {reason}"
    if role.version in (None, followed.version) or (failed is not None and failed.manual):
        return Trouble(name, cause, is_final=True)
    unsaid = {service: error for service, error in followed.errors.items() if error not in cause}
    cause += "".join(f"\n    {service}: {error}" for service, error in sorted(unsaid.items()))
    outcome = _describe_outcome(name, role, followed)
    remedy = f"{outcome} Fix the cause and deploy again; `{_logs_command(name)}` shows more."
    return Trouble(name, cause, (failed and failed.entries) or [""], remedy, is_final=True)


def _note_outages(followed: _Followed, instances: Sequence[InstanceInfo], now: float) -> dict[str, float]:
    """Record which services are down, and return for how long those were whose new instance now serves."""
    serving = {instance.daemon for instance in instances if instance.is_up or instance.state == "unknown"}
    for instance in instances:
        if instance.version != followed.version:
            followed.old_services.add(instance.daemon)
        elif instance.daemon not in serving:
            followed.down_services.add(instance.daemon)
            followed.down_since.setdefault(instance.daemon, now)
    updated = {instance.daemon for instance in instances if instance.is_up and instance.version == followed.version}
    resumed = updated & followed.old_services & followed.down_since.keys()
    return {service: now - followed.down_since.pop(service) for service in sorted(resumed)}


def _describe_outcome(name: str, role: RoleInfo, followed: _Followed) -> str:
    """Return what was observed of a role whose update has failed."""
    update = role.update
    if update is not None and update.direction == "backward":
        wait = f"The rollback to {role.version} still waits for {update.waits_for or 'its instances'}"
        if role.ready < role.wanted:
            return f"{wait}, and only {role.ready} of {role.wanted} instances are ready."
        return f"{wait}."
    if update is not None and update.to == followed.version:
        reason = ", because this image may have changed the data in its volume" if update.overdue else ""
        return f"It is not rolled back{reason}; first run `manor rollback -p {name}` to return to {role.version}."
    if role.ready < role.wanted:
        return f"{name} is on {role.version}, but only {role.ready} of {role.wanted} instances are ready."
    interrupted = sorted(followed.down_services & followed.old_services)
    if interrupted:
        return f"{name} is back on {role.version}, after an outage of {', '.join(interrupted)}."
    return f"{name} stays on {role.version}."


def _logs_command(project: str, services: Sequence[str] = ()) -> str:
    return " ".join(["manor logs", *([f"{project}/{service}" for service in services] or [project])])


def _failed_jobs(role: RoleInfo, followed: _Followed) -> list[str]:
    """Return the migrations that have failed during this rollout."""
    runs = {name: job.last for name, job in role.jobs.items() if job.last is not None and job.schedule is None}
    return [name for name, run in runs.items() if run.status != "done" and run.id not in (followed.earlier_runs or ())]


def _job_rows(prefix: str, role: RoleInfo, followed: _Followed) -> Iterator[Row]:
    if followed.earlier_runs is None:
        followed.earlier_runs = {job.last.id for job in role.jobs.values() if job.last is not None}
    for name, job in role.jobs.items():
        if job.schedule is None and job.running:
            yield Row(prefix + name, "running")
        elif job.schedule is None and job.last is not None and job.last.id not in followed.earlier_runs:
            yield Row(prefix + name, job.last.status)


def _service_rows(prefix: str, name: str, role: RoleInfo, followed: _Followed, seen: Observation) -> Iterator[Row]:
    """Yield a row for each service that gets new instances.

    An unchanged one keeps its process, under the new version.
    """
    services: dict[str, list[InstanceInfo]] = {}
    for instance in seen.instances or ():
        if instance.role == name:
            services.setdefault(instance.daemon, []).append(instance)
            if instance.version != followed.version:
                followed.old_processes.add(instance.process)
    for service, instances in services.items():
        new = [one for one in instances if one.process not in followed.old_processes]
        old_count = followed.old_counts.setdefault(service, len(instances) - len(new))
        wanted = max(len(new) + role.unplaced.get(service, 0), old_count if role.update else 0)
        ready = sum(one.state == "ready" for one in new)
        lasting_error = _track_error(followed, service, new, seen.now)
        if any(one.state == "failing" or (one.restarts and one.state != "ready") for one in new):
            yield Row(prefix + service, "failing")
        elif lasting_error:
            yield Row(prefix + service, f"not ready yet: {lasting_error}")
        elif new:
            yield Row(prefix + service, f"{ready} of {wanted} ready" if ready else "starting")


def _track_error(followed: _Followed, service: str, new: Sequence[InstanceInfo], now: float) -> str | None:
    """Remember why a service is not ready. Returns the error once it has lasted, and from then on that same one."""
    if new and all(instance.state == "ready" and not instance.restarts for instance in new):
        followed.errors.pop(service, None)
    error = next((instance.error for instance in new if instance.state != "ready" and instance.error), None)
    if error is None:
        followed.unready.pop(service, None)
        return None
    followed.errors[service] = error
    since, shown = followed.unready.get(service, (now, None))
    shown = shown or (error if now - since >= WAIT_SHOWN_AFTER_S else None)
    followed.unready[service] = since, shown
    return shown


def _new_troubles(
    name: str, role: RoleInfo, followed: _Followed, problems: Sequence[Problem], now: float
) -> Iterator[Trouble]:
    """Explain each obstacle once. A failure during an update is left to the rollback that it causes."""
    found: dict[tuple[str, str | None], Trouble] = {}
    is_retried = role.update is None and role.version == followed.version
    for job in _failed_jobs(role, followed) if is_retried and role.waits_for else ():
        found[Kind.JOB_FAILED, job] = Trouble(name, f"{job} failed; retrying", [job])
    for node, error in role.failed.items():
        found[Kind.RENDER_FAILED, None] = Trouble(name, f"{node}: {error}")
    for problem in problems:
        message = problem.message.removeprefix(f"{name}: ")
        if problem.kind == Kind.CRASH_LOOP and is_retried:
            found[problem.kind, problem.subject] = Trouble(name, f"{message}; retrying", [problem.subject or ""])
        elif problem.kind == Kind.UPDATE_STUCK and problem.subject:
            found[problem.kind, problem.subject] = Trouble(name, message, [problem.subject], problem.remedy)
        elif problem.kind in (Kind.ROLE_FROZEN, Kind.UNPLACEABLE):
            found[problem.kind, problem.subject] = Trouble(name, message, remedy=problem.remedy)
    followed.troubled_since = {key: followed.troubled_since.get(key, now) for key in found}
    for key, trouble in found.items():
        # A process that fails is news at once. A new volume or image often holds up a placement for a moment.
        is_due = trouble.processes or now - followed.troubled_since[key] >= WAIT_SHOWN_AFTER_S
        if is_due and key not in followed.explained:
            followed.explained.add(key)
            yield trouble
