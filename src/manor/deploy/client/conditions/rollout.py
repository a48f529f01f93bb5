"""Follow projects until each runs its target version: observations go in, and rows and troubles to show come out.

The scheduler has the deadlines of an update. Those here are for what it would await for ever.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final

import msgspec

from manor.deploy.client.conditions.progress_rows import WAIT_SHOWN_AFTER_S, Row, RowLog, ServiceRows
from manor.deploy.client.conditions.reports import describe_silent, unmanaged_remedy
from manor.deploy.client.conditions.rollout_status import Progress, format_problems, is_rolling_back, summarize
from manor.deploy.client.conditions.settling import Attempts, CutoverWait
from manor.deploy.client.timeouts import PLACED_WITHIN_S, REPORTED_WITHIN_S, ROLLED_BACK_WITHIN_S
from manor.model.names import name_nodes
from manor.model.responses import InstanceInfo, Kind, Phase, Problem, RoleInfo, WaitInfo
from manor.model.rules.nodes import NO_IMAGE
from manor.model.rules.waits import Wait, WaitKind
from manor.model.updates.ways_out import describe_ways_out, find_failed_return

# A first release fails after this long without progress, unless `up-timeout` is longer.
FIRST_RELEASE_WITHIN_S: Final = 180.0

# An obstacle is explained only if it lasts: a new volume or image often holds up a placement for a moment.
_EXPLAINED_AFTER_S: Final = 15.0

# After this long, the project's wait is shown even if a service's row shows one too.
_BESIDE_SERVICES_AFTER_S: Final = 30.0


class Observation(msgspec.Struct, frozen=True):
    # This is a monotonic time in seconds.
    now: float
    roles: Mapping[str, RoleInfo]
    problems: Sequence[Problem] = ()
    # This is None if the instances were not fetched this time.
    instances: Sequence[InstanceInfo] | None = None
    # These are names of nodes.
    unmanaged: Collection[str] = ()


class Trouble(msgspec.Struct, frozen=True):
    """Something that holds up a rollout, or ends it. The output of `processes` explains it; `""` stands for all."""

    role: str
    cause: str
    processes: Sequence[str] = ()
    remedy: str = ""
    is_final: bool = False
    # Symptoms, such as a failing health check, are printed after the output.
    symptoms: Sequence[str] = ()


class Rollout:
    """Follows several projects together. While one is still starting, the others may be failing for want of it."""

    def __init__(self, targets: Mapping[str, str], now: float) -> None:
        self.left = {
            name: _Project(name, version, now, is_one_of_several=len(targets) > 1) for name, version in targets.items()
        }
        # A project gets an entry here when it is done.
        self.results: dict[str, str] = {}
        self._progressed_at = now

    def observe(self, seen: Observation) -> list[Row | Trouble]:
        """Return what is new. The rollout is over after a final Trouble, or when `left` is empty."""
        events: list[Row | Trouble] = []
        for name, project in list(self.left.items()):
            events += project.observe(seen)
            self._progressed_at = max(self._progressed_at, project.active_at)
            if project.result is not None:
                self.results[name] = project.result
                del self.left[name]
        if self.left and self._has_stalled(seen):
            events.append(next(iter(self.left.values())).describe_stall(seen))
        return events

    def _has_stalled(self, seen: Observation) -> bool:
        roles = [seen.roles[name] for name in self.left if name in seen.roles]
        if any(role.update for role in roles):
            return False
        within_s = max([FIRST_RELEASE_WITHIN_S, *(role.up_timeout_s or 0 for role in roles)])
        if seen.now - self._progressed_at > within_s:
            return True
        is_alone = not any(role.ready for role in seen.roles.values())
        attempts = [project.attempts for project in self.left.values()]
        return all(attempt.is_hopeless(self._progressed_at, is_alone=is_alone) for attempt in attempts)


class _Project:
    """Follows one project to its version."""

    def __init__(self, name: str, version: str, now: float, *, is_one_of_several: bool) -> None:
        self.name = name
        self.version = version
        self.result: str | None = None
        # At this time the project last made progress, or was in a wait that has its own time limit.
        self.active_at = now
        self.attempts = Attempts()
        self._cutover = CutoverWait()
        self._row = RowLog(name)
        self._services = ServiceRows(name, version, f"{name}/" if is_one_of_several else "")
        self._obstacles = _Obstacles(name)
        self._instances: Sequence[InstanceInfo] = ()
        self._details: list[Row] = []
        self._stages: set[object] = set()
        self._progressed_at = now
        self._wait: Wait | WaitInfo | None = None
        self._waiting_since = now
        # The project's rollback was first seen at this time.
        self._failed_at: float | None = None
        self._is_rollback = False
        self._has_begun = False
        self._was_overtaken = False

    def observe(self, seen: Observation) -> Iterator[Row | Trouble]:
        role = seen.roles.get(self.name) or RoleInfo()
        problems = [problem for problem in seen.problems if problem.role == self.name]
        if seen.instances is not None:
            self._instances = [instance for instance in seen.instances if instance.role == self.name]
        unmanaged = _awaited_nodes(role, seen.unmanaged)
        self._note_progress(role, seen, is_blocked=bool(unmanaged))
        state = self._summarize(role, problems)
        if self.version in role.failed_versions:
            yield from self._services.roll_back(self._instances)
        if state.failure is not None and self._awaits_rollback(role, seen.now):
            self.active_at = seen.now
            assert self._failed_at is not None
            if (trouble := self._give_up_return(role, seen.now - self._failed_at)) is not None:
                failure = self._describe_failure(role, state.failure)
                yield Trouble(self.name, failure.cause, failure.processes, symptoms=failure.symptoms)
                yield trouble
                return
            yield from self._rollback_row(role, seen.now)
            return
        state = self._settle(state, role, problems, seen.now)
        yield from self._detail_row(state)
        if state.failure is not None:
            yield self._describe_failure(role, state.failure)
            return
        rows = list(self._services.observe(role, self._instances, seen.now, is_done=state.done))
        yield from rows
        is_retried = role.update is None and role.version == self.version
        failed_jobs = self._services.failed_jobs(role)
        serving = {instance.daemon for instance in self._instances if instance.state == "ready"}
        yield from self._obstacles.find_new(
            role, problems, failed_jobs, seen.now, is_retried=is_retried, serving=serving
        )
        if state.done:
            self.result = state.text
        elif unmanaged and seen.now - self._progressed_at >= REPORTED_WITHIN_S:
            yield self._describe_blockade(unmanaged)
        elif (trouble := self._give_up_return(role, seen.now - self.active_at)) is not None:
            yield trouble
        elif not unmanaged and self._lacks_only_room(role) and seen.now - self.active_at >= PLACED_WITHIN_S:
            yield self._describe_shortage(role)
        else:
            is_explained = self._services.is_waiting and not unmanaged
            after_s = _BESIDE_SERVICES_AFTER_S if is_explained else WAIT_SHOWN_AFTER_S
            yield from self._wait_row(role, unmanaged, after_s, seen.now, has_news=bool(rows and not unmanaged))

    def _note_progress(self, role: RoleInfo, seen: Observation, *, is_blocked: bool) -> None:
        # The attempts of a failed job pass through several waits, none of which is progress. An update has deadlines.
        is_waiting = bool(role.waits_for) and not self._services.failed_jobs(role)
        stage = role.version, role.ready, is_waiting and role.wait_info, bool(role.update), is_blocked
        if stage not in self._stages:
            self._stages.add(stage)
            self._progressed_at = self.active_at = seen.now
        if self._cutover.nodes or _old_workers(role) or _is_being_restored(role, seen.problems):
            self.active_at = seen.now

    def _summarize(self, role: RoleInfo, problems: Sequence[Problem]) -> Progress:
        """Return the scheduler's account, also if somebody has started another version since."""
        state = summarize(role, self.version, problems, project=self.name)
        overtaken = None
        if role.destination == self.version:
            self._has_begun = True
            self._is_rollback |= role.update is not None and (role.update.rollback is True or not role.update_target)
        elif self._has_begun and state.failure is None and role.version == self.version:
            overtaken = Progress(f"{self.version}; an update to {role.destination} has started since", 100, done=True)
        elif self._has_begun and state.failure is None and role.rollback_to == self.version:
            overtaken = Progress("replaced", failure=f"the update to {self.version} is over, but {role.version} runs")
        # It takes two responses in a row, because one may come from a node that is just rejoining.
        is_confirmed = self._was_overtaken
        self._was_overtaken = overtaken is not None
        return overtaken if overtaken and is_confirmed else state

    def _awaits_rollback(self, role: RoleInfo, now: float) -> bool:
        """Return whether the old release has yet to be back in force, and is still worth waiting for."""
        is_rerouting = self.version in role.failed_versions and role.cutover is not None and bool(role.cutover.nodes)
        if not is_rolling_back(role, self.version) and not is_rerouting:
            return False
        if any(instance.cannot_start for instance in self._instances if instance.version != self.version):
            return False
        if self._failed_at is None:
            self._failed_at = now
        return now - self._failed_at < ROLLED_BACK_WITHIN_S

    def _rollback_row(self, role: RoleInfo, now: float) -> Iterator[Row]:
        text = f"{'returning' if self._is_rollback else 'rolling back'} to {role.destination}"
        old = [instance for instance in self._instances if instance.version != self.version]
        unready = [instance for instance in old if instance.state != "ready"]
        if unready and now != self._failed_at:
            services = ", ".join(sorted({instance.daemon for instance in unready}))
            nodes = name_nodes(instance.node for instance in unready)
            yield from self._row.wait(f"{text}; waits for {services} on {nodes}", now)
        else:
            yield from self._row.log(text)

    def _settle(self, state: Progress, role: RoleInfo, problems: Sequence[Problem], now: float) -> Progress:
        """Hold back success until the new instances have stayed up, and no traffic reaches the old ones."""
        failed = [role.jobs[name].last for name in self._services.failed_jobs(role) if role.waits_for]
        self.attempts.observe(role, [run.id for run in failed if run], problems, now)
        is_current = role.version == self.version and not (role.update or role.waits_for or state.failure)
        if is_current and self.attempts.has_only_old_loops(role, now):
            note = f"the crash loop of {', '.join(role.crash_loops)} began earlier; see `manor status`"
            state = Progress(f"{self.version}, {role.ready} of {role.wanted} ready; {note}", 100, done=True)
        if not state.done:
            self._cutover = CutoverWait()
            return state
        if not self._cutover.is_over(role.cutover, now):
            if self._cutover.is_overdue(now):
                nodes = name_nodes(self._cutover.nodes or (), "has", "have")
                cause = f"{self.version} runs, but {nodes} not applied its routes and may still serve the old version"
                return Progress("not applied everywhere", failure=f"{cause}; see `manor status`")
            return Progress("waits for traffic to leave the old instances", 100)
        workers = _old_workers(role)
        if workers and self._cutover.are_workers_overdue(now):
            return Progress("failed", failure=f"{self.version} runs, but so does the old {workers}; see `manor status`")
        if workers:
            return Progress(f"waits for the old {workers} to exit", 100)
        if not self.attempts.has_stayed_up(now):
            return Progress(f"waits for {', '.join(role.unproven)} to stay up", 100)
        return state

    def _detail_row(self, state: Progress) -> Iterator[Row]:
        row = Row(self.name, state.text, state.percent, is_detail=True)
        if row not in (self._details[-1:] if state.done else self._details):
            self._details.append(row)
            yield row

    def _find_own_wait(self, role: RoleInfo, unmanaged: Collection[str]) -> Wait | None:
        """Return what the command waits for, unless that is what the scheduler reports."""
        if unmanaged:
            return Wait(WaitKind.SILENT_NODES, name_nodes(unmanaged))
        if self._cutover.nodes:
            return Wait(WaitKind.ROUTES, name_nodes(self._cutover.nodes))
        if workers := _old_workers(role):
            return Wait(WaitKind.OLD_WORKERS, workers)
        if role.update is not None:
            return None
        if role.version != self.version:
            return Wait(WaitKind.BEGINNING, self.version)
        return Wait(WaitKind.PLACEMENT, ", ".join(role.unplaced)) if role.unplaced and not role.waits_for else None

    def _wait_row(
        self, role: RoleInfo, unmanaged: Collection[str], after_s: float, now: float, *, has_news: bool
    ) -> Iterator[Row]:
        """Yield the project's own row. The schedule lags behind the services' rows, so news restarts its wait."""
        own = self._find_own_wait(role, unmanaged)
        awaited = (role.update or role).waits_for if own is None else own.describe(self.name)
        wait = (own or role.wait_info or WaitInfo()) if awaited else None
        if wait != self._wait or has_news:
            self._wait, self._waiting_since = wait, now
        if awaited and now - self._waiting_since >= after_s:
            yield from self._row.log(f"waits for {awaited}")
        else:
            yield from self._row.show(f"{'rolling back to' if self._is_rollback else 'deploying'} {self.version}")

    def _describe_blockade(self, unmanaged: Collection[str]) -> Trouble:
        cause = f"{self.version} is not in force everywhere: {describe_silent(unmanaged)}"
        command = f"`manor rollback -p {self.name} {self.version}`" if self._is_rollback else "The same command"
        remedy = f"First {unmanaged_remedy(unmanaged)}. The cluster then goes on by itself. {command} follows it."
        return Trouble(self.name, cause, remedy=remedy, is_final=True)

    def _lacks_only_room(self, role: RoleInfo) -> bool:
        """Return whether all instances are ready but those without a node, and no image or volume is awaited."""
        if role.version != self.version or role.update or role.waits_for or role.volume_waits or role.crash_loops:
            return False
        awaits_image = any(NO_IMAGE in reason for reason in role.unplaced_reasons.values())
        return bool(role.unplaced) and role.ready + sum(role.unplaced.values()) >= role.wanted and not awaits_image

    def _describe_shortage(self, role: RoleInfo) -> Trouble:
        cause = f"{self.version} is in force, but only {role.ready} of {role.wanted} instances have a node"
        reasons = "".join(f"\n    {service}: {reason}" for service, reason in sorted(role.unplaced_reasons.items()))
        remedy = "The others start as soon as there is room; see `manor status`."
        return Trouble(self.name, cause + reasons, remedy=remedy, is_final=True)

    def _give_up_return(self, role: RoleInfo, waited_s: float) -> Trouble | None:
        """Give up on a version that keeps crashing while an update is undone. The scheduler would try for ever."""
        looping = find_failed_return(role, self._instances)
        if role.update is None or not looping or waited_s < _EXPLAINED_AFTER_S:
            return None
        old = role.update.from_
        if any(instance.version == old and instance.state == "starting" for instance in self._instances):
            return None
        cause = f"{old} does not come up again: {', '.join(sorted({*looping.values()}))} keeps crashing"
        remedy = f"The cluster keeps trying. {describe_ways_out(self.name, role)}"
        return Trouble(self.name, cause, sorted(looping), remedy, is_final=True)

    def describe_stall(self, seen: Observation) -> Trouble:
        role = seen.roles.get(self.name) or RoleInfo()
        unready = [problem for problem in seen.problems if problem.kind in (Kind.CRASH_LOOP, Kind.NOT_READY)]
        suspects = [problem.subject for problem in unready if problem.role == self.name and problem.subject]
        processes = list(dict.fromkeys([*self._services.failed_jobs(role), *suspects]))
        cause = f"does not come up{format_problems(role, self.name, seen.problems)}"
        remedy = f"The cluster keeps trying. {self._advise(processes)}"
        return Trouble(self.name, cause, processes or [""], remedy, is_final=True)

    def _describe_failure(self, role: RoleInfo, cause: str) -> Trouble:
        failed = role.failed_versions.get(self.version)
        if is_rolling_back(role, self.version):
            reason = failed.reason if failed else "at an operator's request"
            cause = f"{self.version} is being rolled back: {reason}"
        if self._is_rollback and failed is not None:
            cause = f"the rollback to {self.version} has failed: {failed.reason}"
        if role.version == self.version and role.update is None and role.given_up:
            services = sorted(role.given_up)
            remedy = self._advise(services)
            if not role.jobs.keys() & services:
                remedy += f" To try again, run `manor restart -p {self.name} {' '.join(services)}`."
            return Trouble(self.name, cause, services, remedy, is_final=True)
        if role.version in (None, self.version) or (failed is not None and failed.manual):
            return Trouble(self.name, cause, is_final=True)
        symptoms = [f"{service}: {error}" for service, error in self._services.errors.items() if error not in cause]
        outcome = self._describe_outcome(role)
        if migrations := self._services.completed_jobs(role):
            outcome += f" What {', '.join(migrations)} did to the data is not undone."
        remedy = f"{outcome} {self._advise()}"
        if (update := role.update) is not None and update.to == self.version and update.awaits_fix:
            remedy = f"{outcome}\n{describe_ways_out(self.name, role)}"
        if failed is not None and failed.dead_nodes:
            remedy = f"{outcome} Start {name_nodes(failed.dead_nodes)} and try again; `manor status` has alternatives."
        entries = (failed and failed.entries) or [(role.update and role.update.unready_entry) or ""]
        return Trouble(self.name, cause, entries, remedy, is_final=True, symptoms=symptoms)

    def _describe_outcome(self, role: RoleInfo) -> str:
        """Return what was observed of a project whose update has failed."""
        update = role.update
        shortage = f"only {role.ready} of {role.wanted} instances are ready" if role.ready < role.wanted else ""
        if update is not None and update.phase is Phase.REVERTING:
            wait = f"The rollback to {role.version} still waits for {update.waits_for or 'its instances'}"
            return f"{wait}, and {shortage}." if shortage else f"{wait}."
        if update is not None and update.to == self.version and update.overdue:
            reason = update.kept_because or "this image may have changed the data in its volume"
            remedy = f"; first run `manor rollback -p {self.name}` to return to {role.version}"
            return f"It is not rolled back, because {reason}{'' if update.awaits_fix else remedy}."
        if update is not None and update.to == self.version:
            return f"It is not rolled back; `manor rollback -p {self.name} {role.version}` does that."
        if shortage:
            return f"{self.name} is on {role.version}, but {shortage}."
        if self._services.interrupted:
            return f"{self.name} is back on {role.version}, after a pause of {', '.join(self._services.interrupted)}."
        return f"{self.name} stays on {role.version}."

    def _advise(self, services: Sequence[str] = ()) -> str:
        logs = " ".join(f"{self.name}/{service}" for service in services) or self.name
        action = "try again, or name another of `manor releases`" if self._is_rollback else "deploy again"
        return f"Fix the cause and {action}; `manor logs {logs}` shows more."


class _Obstacles(msgspec.Struct):
    """Explains each obstacle of a project once. A failure during an update is left to the rollback that it causes."""

    project: str
    _since: dict[tuple[str, str | None], float] = {}
    _explained: set[tuple[str, str | None]] = set()

    def find_new(
        self,
        role: RoleInfo,
        problems: Sequence[Problem],
        failed_jobs: Sequence[str],
        now: float,
        *,
        is_retried: bool,
        serving: Collection[str],
    ) -> Iterator[Trouble]:
        name = self.project
        found: dict[tuple[str, str | None], Trouble] = {}
        for job in failed_jobs if is_retried and role.waits_for else ():
            if job not in role.given_up:
                found[Kind.JOB_FAILED, job] = Trouble(name, f"{job} failed; retrying", [job])
        update = role.update
        if update is not None and update.kept_because and update.unready and not update.overdue:
            cause = (
                f"{update.unready} is not ready yet; manor waits instead of rolling back, because {update.kept_because}"
            )
            remedy = f"`manor rollback -p {name}` returns to {role.rollback_to or update.from_} now."
            if update.unready not in serving:
                remedy = f"Requests to it may soon fail. {remedy}"
            if update.awaits_fix:
                remedy += " If that cannot use the data, deploy a fix instead."
            entry = update.unready_entry or update.unready
            found[update.kept_because, update.unready] = Trouble(name, cause, [entry], remedy)
        for node, error in role.failed.items():
            found[Kind.RENDER_FAILED, None] = Trouble(name, f"{node}: {error}")
        for problem in problems:
            message = problem.message.removeprefix(f"{name}: ")
            if problem.kind == Kind.CRASH_LOOP and is_retried:
                found[problem.kind, problem.subject] = Trouble(name, f"{message}; retrying", [problem.subject or ""])
            elif problem.kind == Kind.UPDATE_STUCK and problem.subject and problem.subject not in role.given_up:
                entry = (update and update.unready == problem.subject and update.unready_entry) or problem.subject
                found[problem.kind, problem.subject] = Trouble(name, message, [entry], problem.remedy)
            elif problem.kind in (Kind.ROLE_FROZEN, Kind.UNPLACEABLE):
                found[problem.kind, problem.subject] = Trouble(name, message, remedy=problem.remedy)
        self._since = {key: self._since.get(key, now) for key in found}
        for key, trouble in found.items():
            is_due = trouble.processes or now - self._since[key] >= _EXPLAINED_AFTER_S
            if is_due and key not in self._explained:
                self._explained.add(key)
                yield trouble


def _awaited_nodes(role: RoleInfo, unmanaged: Collection[str]) -> set[str]:
    """Return those of these nodes that the project cannot do without. Any of them may be what it lacks for room."""
    if role.unplaced:
        return set(unmanaged)
    return {*role.nodes, *(role.cutover.nodes if role.cutover else ())}.intersection(unmanaged)


def _old_workers(role: RoleInfo) -> str:
    """Return the workers that an update has replaced and that still run, as text."""
    if role.update is not None or role.cutover is None:
        return ""
    return ", ".join(role.cutover.workers)


def _is_being_restored(role: RoleInfo, problems: Sequence[Problem]) -> bool:
    """Return whether a service waits for its data, which can take hours, and no node reports that this has failed."""
    has_failed = any((problem.kind, problem.subject) == (Kind.VERWALTER_ERROR, "backup") for problem in problems)
    return not has_failed and any(wait.cause == "locked" for wait in role.volume_waits.values())
