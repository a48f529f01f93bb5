"""The leader's scheduling loop: when to run the scheduler, with which input, and publishing its result.

event --RoundTimes--> input --Runner--> result --validate, hash--> envelope --Node--> all nodes

Rounds take at most a third of the time, but may run back to back for about a second. An action ends the pause
after 2 s. Slow metric queries are repeated less often.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import logging
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import msgspec

from manor.host.kernel.timed_wait import wait_at_most
from manor.model.limits import scaled_timeout
from manor.model.reports import Reports
from manor.model.round_input import RoundInput
from manor.model.schedule import (
    OPTIONAL_QUERY,
    BadSchedule,
    Envelope,
    Outcome,
    ancestors_of,
    canonical_of_decoded,
    differences,
    found_at,
    in_order,
    is_same_json,
    parse_result,
    share_unchanged,
)
from manor.model.versions import version_key
from manor.model.volumes.pin import State
from manor.verwalter.decoded_schedule import decode_schedule
from manor.verwalter.election.node import Node
from manor.verwalter.event_loop import run_due_timers
from manor.verwalter.metadata import Tree
from manor.verwalter.scheduler.actions import PendingActions
from manor.verwalter.scheduler.clock_steps import on_present_clock
from manor.verwalter.scheduler.endpoints import add_instances
from manor.verwalter.scheduler.engines import (
    BUILT_IN,
    Result,
    SchedulerFailed,
    SchedulerLoadFailed,
    read_sources,
)
from manor.verwalter.scheduler.history import History, Round
from manor.verwalter.scheduler.input import build_input, moment
from manor.verwalter.scheduler.metrics import Metrics
from manor.verwalter.scheduler.runner import Runner, RunPreempted
from manor.verwalter.scheduler.worker import as_json

log = logging.getLogger(__name__)

TOGETHER_S: Final = 0.05  # triggers within this time share a round
TOGETHER_PER_NODE_S: Final = 0.005  # a small cluster has fewer of them to wait for
PAUSE: Final = 2.0  # times as long as the round took: so rounds take at most a third of the time
_ACTION_PAUSE_MAX_S: Final = 2.0  # a client waits for the response
_METRICS_PAUSE_MAX_S: Final = 5.0  # so that slow results are replaced before they are stale
BURST_S: Final = 2.0  # of pauses may be owed, so that a change in a quiet cluster never waits
ACKNOWLEDGEMENT_S: Final = 0.003  # per node: about the time that the leader needs to serve it a schedule
_FOLLOWED_WITHIN_S: Final = 0.1
IDLE_S: Final = 30.0
SAME_METRICS_S: Final = 2.0
AFTER_FAILURE_S: Final = 1.0
FIRST_ROUND_WAITS_S: Final = 1.0  # how long a new leader waits for reports of responsive nodes
FIRST_SCHEDULE_WAITS_S: Final = 5.0  # likewise for the very first schedule, since instances are never rebalanced
UNSTORED_S_MAX: Final = 60.0  # then another node may have a better disk
LOAD_RETRY_S: Final = 10.0
PURITY_EVERY: Final = 100
SHADOW_MISSES_MAX: Final = 5
SHADOW_REST_S: Final = 300.0


@dataclass(slots=True)
class RoundTimes:
    """Debounces and rate-limits rounds. Times are passed in."""

    reasons: dict[str, float]  # trigger -> due time
    not_before: float = float("-inf")
    failing_since: float | None = None
    failures_in_row: int = 0

    def wake(self, reason: str, at: float) -> None:
        """Request a round at the time `at`."""
        self.reasons[reason] = min(at, self.reasons.get(reason, at))

    def next_at(self) -> float:
        paced_at = max(min(self.reasons.values(), default=float("inf")), self.not_before)
        return min(paced_at, self.reasons.get("action", float("inf")) + _ACTION_PAUSE_MAX_S)

    def starts(self, now: float) -> str:
        """Begin a round and return its triggers; later ones belong to the next round."""
        due = [reason for reason, at in self.reasons.items() if at <= now + TOGETHER_S]
        self.reasons.clear()  # the result requests future wake-ups again
        return ", ".join(due)

    def ended(self, began: float, now: float, *, ok: bool) -> None:
        self.not_before = max(min(self.not_before, began), began - BURST_S) + (1 + PAUSE) * (now - began)
        self.wake(*(("time", now + IDLE_S) if ok else ("failure", now + AFTER_FAILURE_S)))
        self.failures_in_row = 0 if ok else self.failures_in_row + 1
        self.failing_since = None if ok else (self.failing_since or began)


@dataclass(slots=True)
class Leadership:
    """State that lasts for one leadership term."""

    parents: tuple[Envelope, ...]  # of the first round
    times: RoundTimes
    first_at: float  # without further waiting for reports
    number: int = 0
    restored: bool = False  # an operator restored the parent
    late: tuple[Envelope, ...] = ()  # parents that came later and that no successful round has had yet
    queries: dict[str, str] = field(default_factory=dict)


@dataclass(slots=True)
class Shadow:
    """A scheduler that runs on the same input as the active one, for comparison only."""

    runner: Runner
    schedule: dict[str, Any] | None = None  # its own last result
    error: str | None = None
    last_ms: float = 0.0
    misses: int = 0
    rests_until: float = 0.0


class Rounds:
    """The schedulers of one daemon, and its rounds while the node leads."""

    def __init__(self, node: Node, metrics: Metrics, history: History, config_dir: Path) -> None:
        self.node = node
        self.history = history
        self.metrics = metrics
        self.actions = PendingActions()
        self.reports = Reports()
        self.runtime = Tree({}, ())
        self.runner: Runner | None = None
        self.shadows: dict[str, Shadow] = {}
        self.leadership: Leadership | None = None
        self.rounds_run = 0
        self.last_ms = 0.0
        self.noted: Callable[[str, float], None] = lambda _result, _seconds: None  # for the metrics
        self._config_dir = config_dir
        self._woken = asyncio.Event()
        self._beside: asyncio.Task[None] | None = None  # shadows and the check of purity
        self._load_interrupted = asyncio.Event()
        self._loading = asyncio.Lock()
        self._purity_checked: Runner | None = None
        self._revisions = 0, 0  # of the reports: `revision` and `urgent_revision`
        self._counts_acknowledgements = True
        self._states: dict[str, str] = {}  # of the nodes, as the last round may have seen them
        self._stepped_ms = 0  # the sum of the clock's steps
        self._stepped_at_schedule_ms: int | None = None  # when the last schedule was made; None if before this process
        self._last_schedule = node.transport.last_known

    # Schedulers.

    async def load(self) -> None:
        """Read the active scheduler and the shadows again; one that does not load leaves the old one working."""
        async with self._loading:
            await self._load_all()

    async def retry_loads(self) -> None:
        """Load again after a timeout or a killed process, which need not be the files' fault. Until cancelled."""
        while await self._load_interrupted.wait():
            await asyncio.sleep(LOAD_RETRY_S)
            self._load_interrupted.clear()
            await self.load()

    async def _load_all(self) -> None:
        settings, errors = self.node.settings.scheduler, self.node.errors
        active = active_directory(self._config_dir, settings.active, settings.shadow)
        had_directory = self.runner is not None and self.runner.sources is not BUILT_IN
        if active is None and (had_directory or not self.node.settings.roles_from_releases):
            errors.set(
                "scheduler_load", "cannot load: no directory below `scheduler/`; create `scheduler/v1`", "active"
            )
        else:
            found = await self._loaded(active, "active", self.runner)
            if found is not None and found is not self.runner:
                old, self.runner = self.runner, found
                if old is not None:
                    await old.close()
                self.node.may_schedule = True
                self.wake("scheduler")
        for name in settings.shadow:
            known = self.shadows.get(name)
            runner = await self._loaded(self._config_dir / "scheduler" / name, name, known.runner if known else None)
            if runner is not None and (known is None or runner is not known.runner):
                self.shadows[name] = Shadow(runner)
                if known is not None:
                    await known.runner.close()

    async def _loaded(self, directory: Path | None, source: str, known: Runner | None) -> Runner | None:
        """Return the scheduler of a directory; the known one if nothing has changed."""
        errors = self.node.errors
        runner = None
        try:
            sources = BUILT_IN if directory is None else await asyncio.to_thread(read_sources, directory)
            if known is not None and known.hash == sources.hash and known.sources.directory == sources.directory:
                errors.set("scheduler_load", None, source)
                return known
            runner = Runner(sources, self.node.settings.scheduler, nice=0 if source == "active" else 10)
            loaded = await runner.load()
        except SchedulerLoadFailed as error:
            errors.set("scheduler_load", str(error), source)
            if isinstance(error.__cause__, SchedulerFailed):
                self._load_interrupted.set()
            return None
        errors.set("scheduler_load", None, source)
        log.info("scheduler.loaded engine=%s directory=%s hash=%s", loaded.engine, sources.directory, runner.hash[:8])
        return runner

    async def close(self) -> None:
        if self._beside is not None:
            self._beside.cancel()
        for runner in (self.runner, *(shadow.runner for shadow in self.shadows.values())):
            if runner is not None:
                await runner.close()

    # Events.

    def begin(self, parents: tuple[Envelope, ...]) -> None:
        """Start running rounds, now that this node leads."""
        now = time.monotonic()
        wait_s = FIRST_ROUND_WAITS_S if parents else FIRST_SCHEDULE_WAITS_S
        first_at = now + scaled_timeout(wait_s, len(self.node.membership.known))
        self.leadership = Leadership(parents, RoundTimes({"leadership": now}), first_at)
        self._woken.set()

    def end(self) -> None:
        self.leadership = None
        self.reports.forget_others(self.node.identity.id)
        self.actions.lose_all()
        for domain in ("scheduler", "schedule_shape", "scheduler_impure", "metrics"):
            self.node.errors.set(domain, None)

    def adopted(self, envelope: Envelope) -> None:
        """Note that a new schedule agrees with the clock: otherwise this node could not have downloaded it."""
        if self._last_schedule is None or self._last_schedule.key != envelope.key:
            self.node.outside.wall_ms()  # counts a step that came before
            self._last_schedule, self._stepped_at_schedule_ms = envelope, self._stepped_ms

    def clock_stepped(self, step_ms: int) -> None:
        self._stepped_ms += step_ms
        self.reports.move_times(step_ms)
        self.wake("clock")

    def wake(self, reason: str, *, after_s: float = 0.0) -> None:
        """Request a round soon, if this node leads."""
        if self.leadership is not None:
            together_s = min(TOGETHER_S, TOGETHER_PER_NODE_S * (1 + len(self.node.membership.known)))
            at = time.monotonic() + together_s + after_s
            if at < self.leadership.times.reasons.get(reason, float("inf")) or self.leadership.number == 0:
                self._woken.set()  # not for every report: each wake-up checks all nodes
            self.leadership.times.wake(reason, at)

    def wake_for_report(self, reason: str = "report") -> None:
        """Request a round for a changed report.

        An image that has arrived, or a finished render, shares the round of what follows it. The acknowledgement of a
        schedule gets one only if the scheduler counts those, and then waits for the other nodes to send theirs.
        """
        revision, urgent_revision = self._revisions
        self._revisions = self.reports.revision, self.reports.urgent_revision
        if urgent_revision != self.reports.urgent_revision:
            self.wake(reason)
        elif revision != self.reports.revision:
            self.wake(reason, after_s=_FOLLOWED_WITHIN_S)
        elif self._counts_acknowledgements:
            self.wake(reason, after_s=ACKNOWLEDGEMENT_S * len(self.node.membership.known))

    def restore(self, envelope: Envelope) -> None:
        """Make a past schedule the only parent of the next round."""
        assert self.leadership is not None
        self.leadership.parents, self.leadership.restored = (envelope,), True
        self.wake("restore")

    # Rounds.

    async def run(self) -> None:
        """Run each round when it is due, until cancelled."""
        while True:
            leadership, runner = self.leadership, self.runner
            due_at = float("inf") if leadership is None or runner is None else self._due_at(leadership)
            pause_s = due_at - time.monotonic()
            if leadership is None or runner is None or pause_s > 0:
                self._woken.clear()
                await wait_at_most(self._woken, None if leadership is None else min(1.0, max(0.001, pause_s)))
                self._check_nodes()
                continue
            await self._run_one(leadership, runner)

    async def ask_metrics(self) -> None:
        """Poll the scheduler's queries. Changed results trigger a round, and unchanged ones periodically, for rate
        limits.
        """
        known: object = None
        woken_at = float("-inf")
        while True:
            began = time.monotonic()
            leadership = self.leadership
            if leadership is not None and leadership.queries:
                await self.metrics.ask(leadership.queries, began)
                if self.leadership is not leadership:  # deposed meanwhile: nothing would clear the error
                    continue
                errors = self.metrics.errors()
                required = (name for name in errors if not name.startswith(OPTIONAL_QUERY))
                shown = "; ".join(f"{name}: {errors[name]}" for name in required)
                self.node.errors.set("metrics", shown or None)
                results = (self.metrics.values(began), errors)
                if results != known or began - woken_at >= SAME_METRICS_S:
                    known, woken_at = results, began
                    self.wake("metrics")
            else:  # the next update may have the same health query, and must not get this one's result
                self.metrics.clear()
                self.node.errors.set("metrics", None)
            await asyncio.sleep(_metrics_pause_s(self.node.settings.scheduler.round_interval, time.monotonic() - began))

    def _due_at(self, leadership: Leadership) -> float:
        """Return when the next round is due. The first round also waits briefly for the reports of responsive nodes."""
        due_at = leadership.times.next_at()
        if leadership.number == 0:
            answered = {id for id in self.node.heard if id in self.node.membership.responsive}
            now = time.monotonic()
            recent_s = 1.0 + now - self.node.leads_since  # a busy leader may not have read the latest replies
            answered -= {id for id in answered if self.node.membership.silence_s(id, now, 0.0) > recent_s}
            if not answered <= self.reports.latest.keys():
                return max(due_at, leadership.first_at)
        return due_at

    def _check_nodes(self) -> None:
        """Request a round if a node's state has changed."""
        leadership = self.leadership
        if leadership is None:
            return
        node = self.node
        now = time.monotonic()
        states: dict[str, str] = {
            id: node.membership.state(id, now, node.leads_since) for id in node.membership.members
        }
        if states != self._states:
            for id, state in states.items():
                if state == "dead" and self._states.get(id) != "dead":
                    self.reports.doubt_readiness(id)
            self._states = states
            self.wake("nodes")
        verdict_at = node.membership.next_verdict_at(now, node.leads_since)
        if verdict_at < now + 1.0:
            asyncio.get_running_loop().call_later(max(0.01, verdict_at - now + 0.01), self._woken.set)

    async def _run_one(self, leadership: Leadership, runner: Runner) -> None:
        node, began = self.node, time.monotonic()
        epoch, reason = node.election.epoch, leadership.times.starts(began)
        leadership.number += 1
        restored = leadership.parents if leadership.restored else None
        for shadow in self.shadows.values():
            shadow.runner.stop()
        parents, given = self._parents(leadership), self.actions.documents()
        wall_ms, stepped_ms = node.outside.wall_ms(), self._stepped_ms
        moved_parents = self._on_present_clock(parents, wall_ms, runner)
        now_ms, _ = moment(wall_ms, moved_parents)
        round = Round(id=f"{now_ms:013d}-{leadership.number}", reason=reason, input=msgspec.Raw(b"null"))
        try:
            round_input = build_input(
                node,
                self.reports,
                self.runtime,
                now_ms=now_ms,
                parents=moved_parents,
                restored=leadership.restored,
                actions=given,
                round_number=leadership.number,
                metrics=self.metrics.values(began, leadership.queries),
                metrics_errors=self.metrics.errors(),
            )
            round = msgspec.structs.replace(round, input=_input_text(round_input))
            result = await runner.run(round.input)
            outcome, hash = await self._complete(result, round_input)
            took_s = time.monotonic() - began
            if self.leadership is not leadership or node.election.epoch != epoch:
                log.warning("round.dropped epoch=%s", epoch)
                leadership.times.ended(began, time.monotonic(), ok=False)
                return
            envelope, next_run = self._envelope(leadership, outcome, hash, parents, now_ms), outcome.next_run
        except (SchedulerFailed, SchedulerLoadFailed, BadSchedule, RecursionError) as error:
            self._failed(leadership, error, began)
            await self._note(round, runner, began, error=str(error), log=getattr(error, "log", ""))
            return
        self.last_ms, self.rounds_run = 1000 * took_s, self.rounds_run + 1
        self.noted("ok", took_s)
        leadership.late = ()
        if leadership.parents is restored:  # else another one was restored while this round ran: the next one's parent
            leadership.restored = False
        node.errors.set("scheduler", None)
        leadership.times.ended(began, time.monotonic(), ok=True)
        if next_run is not None:
            leadership.times.wake("next_run", time.monotonic() + max(0.0, (next_run - now_ms) / 1000 - took_s))
        self._counts_acknowledgements = not _is_built_in(runner) or _awaits_storage(envelope)
        node.published(envelope)
        self._stepped_at_schedule_ms = stepped_ms  # the clock may have stepped during the round
        if node.unstored_s() > UNSTORED_S_MAX:
            self._resign("the disk fails")
        for id in self.actions.succeeded(given, result.answers):
            log.error("action.unknown id=%s", id)
        await self._note(round, runner, began, schedule=result.schedule, log=result.log, answers=result.answers)
        if self._beside is None or self._beside.done():
            self._beside = asyncio.create_task(self._run_beside(leadership.number, runner, round.input, result))

    def _parents(self, leadership: Leadership) -> tuple[Envelope, ...]:
        """Return the next round's parents.

        Until a round succeeds, they are the schedules found after the election; then this leader's last one, and late
        ones.
        """
        transport = self.node.transport
        if leadership.restored:
            return leadership.parents
        leadership.late = (*leadership.late, *transport.take_late_parents())
        if transport.owned is not None:
            return in_order(transport.owned, leadership.late)
        return in_order(next(iter(leadership.parents), None), (*leadership.parents, *leadership.late))

    def _on_present_clock(self, parents: tuple[Envelope, ...], wall_ms: int, runner: Runner) -> tuple[Envelope, ...]:
        step_ms = 0 if self._stepped_at_schedule_ms is None else self._stepped_ms - self._stepped_at_schedule_ms
        return on_present_clock(parents, self._last_schedule, step_ms, wall_ms, has_role_state=_is_built_in(runner))

    async def _complete(self, result: Result, round_input: RoundInput) -> tuple[Outcome, str]:
        """Validate a result, add endpoints and the service map, and hash it. The leadership may end meanwhile."""
        outcome = parse_result(result.schedule)
        await run_due_timers()
        data = add_instances(outcome.data, round_input)
        await run_due_timers()
        text, limit = canonical_of_decoded(data), self.node.settings.scheduler.max_schedule
        if len(text) > limit:
            raise SchedulerFailed(f"scheduler exceeded its limit of {limit >> 20} MiB for a schedule")
        hash, in_force = hashlib.sha256(text).hexdigest(), self.node.transport.owned
        if in_force is not None and in_force.hash != hash:
            data = share_unchanged(in_force.data, data)
        await run_due_timers()
        return msgspec.structs.replace(outcome, data=data), hash

    def _envelope(
        self, leadership: Leadership, outcome: Outcome, hash: str, parents: tuple[Envelope, ...], now_ms: int
    ) -> Envelope:
        node, data = self.node, outcome.data
        node.errors.set("schedule_shape", "; ".join(outcome.misshapen[:5]) or None)
        if leadership.queries.keys() != data.get("query_metrics", {}).keys():
            self._woken.set()
        leadership.queries = data.get("query_metrics", {})
        in_force = () if node.transport.owned is None else (node.transport.owned,)  # after `restore` no parent
        return Envelope(
            hash=hash,
            timestamp=now_ms,
            origin=node.identity.id,
            epoch=node.election.epoch,
            ancestors=ancestors_of((*parents, *in_force)),
            changes=outcome.changes,
            data=data,
        )

    def _failed(self, leadership: Leadership, error: Exception, began: float) -> None:
        node, now = self.node, time.monotonic()
        leadership.times.ended(began, now, ok=False)
        self.noted("failed", now - began)
        if self.leadership is not leadership:
            return
        node.errors.set("scheduler", str(error))
        if now - (leadership.times.failing_since or now) >= node.settings.scheduler.fail_limit:
            self._resign("the scheduler fails")

    def _resign(self, reason: str) -> None:
        """Step down, unless there is no other node that could lead."""
        if self.node.membership.responsive:
            log.error("leader.resigns reason=%s", reason)
            self.node.resign()

    async def _note(self, round: Round, runner: Runner, began: float, **fields: Any) -> None:
        engine = runner.loaded.engine if runner.loaded is not None else ""
        shadows = {
            name: {"error": shadow.error, "last_ms": shadow.last_ms} for name, shadow in sorted(self.shadows.items())
        }
        took_ms = round_ms(time.monotonic() - began)
        done = msgspec.structs.replace(
            round, took_ms=took_ms, engine=engine, sources=runner.hash, shadows=shadows, **fields
        )
        # The round's actions have been answered, so a client may ask about it before the thread starts.
        self.history.last = done
        try:
            await asyncio.to_thread(self.history.add, done, runner.sources)
        except OSError as error:
            self.node.errors.set("disk", f"{error.filename or self.history.directory}: {error.strerror}", "history")
        else:
            self.node.errors.set("disk", None, "history")

    # Background runs.

    async def _run_beside(self, number: int, runner: Runner, input: msgspec.Raw, result: Result) -> None:
        """Check the scheduler's purity when due, and run the shadows. The next round preempts both."""
        if number == 1 or runner is not self._purity_checked or number % PURITY_EVERY == 0:
            with contextlib.suppress(SchedulerFailed, SchedulerLoadFailed):
                again = await runner.run_later(input)
                is_same = is_same_json(result.schedule, again.schedule)
                found = [] if is_same else differences(result.schedule, again.schedule, state=True)
                text = f"equal input gives different results, the first at `{found[0].path}`" if found else None
                self.node.errors.set("scheduler_impure", text)
                self._purity_checked = runner
        for shadow in self.shadows.values():
            await self._run_shadow(shadow, input)

    async def _run_shadow(self, shadow: Shadow, input: msgspec.Raw) -> None:
        began = time.monotonic()
        if began < shadow.rests_until:
            return
        document = msgspec.json.decode(input)
        if shadow.schedule is not None:
            document["parents"], document["parent_info"] = [shadow.schedule], document["parent_info"][:1]
        try:
            result = await shadow.runner.run(document)
            shadow.schedule, shadow.error, shadow.misses = parse_result(result.schedule).data, None, 0
        except RunPreempted:
            shadow.misses += 1
            if shadow.misses >= SHADOW_MISSES_MAX:
                shadow.rests_until, shadow.misses = began + SHADOW_REST_S, 0
        except (SchedulerFailed, SchedulerLoadFailed) as error:
            shadow.error = str(error)
        shadow.last_ms = round_ms(time.monotonic() - began)


def _is_built_in(runner: Runner) -> bool:
    return runner.loaded is not None and runner.loaded.engine == "roles"


def _awaits_storage(envelope: Envelope) -> bool:
    """Return whether the built-in scheduler has a job, a new volume or an operation that nodes must store first."""
    schedule = decode_schedule(envelope)
    has_runs = any(found_at(state, "runs") for state in (envelope.data.get("state") or {}).values())
    has_choices = any(pin.state is State.CHOSEN for pin in schedule.pins_or_empty.values())
    return has_runs or has_choices or bool(found_at(envelope.data, "state", "_cluster", "volume_operations"))


def _metrics_pause_s(interval_s: float, took_s: float) -> float:
    """Return the pause before the next queries.

    A slow cantal is queried less often, because it also has to report the membership in time.
    """
    return max(interval_s - took_s, min(PAUSE * took_s, _METRICS_PAUSE_MAX_S))


def _input_text(round_input: RoundInput) -> msgspec.Raw:
    try:
        return as_json(round_input)
    except (ValueError, TypeError, msgspec.MsgspecError) as error:
        raise SchedulerFailed(f"the scheduler's input cannot be written: {error}") from error


def round_ms(seconds: float) -> float:
    return round(1000 * seconds, 3)


def active_directory(config_dir: Path, active: str | None, shadows: Collection[str] = ()) -> Path | None:
    """Return the scheduler to run: as set, else `v1`, else the highest version that is no shadow."""
    schedulers = config_dir / "scheduler"
    if active is not None:
        return schedulers / active
    if (schedulers / "v1").is_dir():
        return schedulers / "v1"
    found = [path for path in schedulers.glob("[A-Za-z0-9]*") if path.is_dir() and path.name not in shadows]
    return max(found, key=lambda path: version_key(path.name), default=None)
