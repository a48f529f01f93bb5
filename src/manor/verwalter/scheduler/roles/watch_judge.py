"""One round of a watch: gather the evidence, apply the rule of `model/verdict.py`, and roll back or report.

A finding is first a suspicion. It counts once new evidence has kept confirming it for a minute. By then a burst of
errors is over, and a dead node is known.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from manor.model import verdict as rule
from manor.model.ingress.hangs import HUNG
from manor.model.role_state import Failure, Fallback, Watch
from manor.model.rules.role import RoleRound
from manor.model.rules.starts import instance_reports
from manor.model.updates.comparison import DataState, describe_rollback
from manor.model.updates.data import find_data_sign, survey_served
from manor.model.updates.decision import Action, Data, Setting, Stage, decide
from manor.model.updates.health_query import why_unhealthy
from manor.model.updates.settings import describe_veto, find_setting
from manor.model.verdict import Counts, Evidence, Outcome
from manor.verwalter.scheduler.roles import rollback, watch_pauses, watch_queries
from manor.verwalter.scheduler.roles.data_checks import confirm_by_observation

# Evidence is recorded at most this often, because each change causes a new schedule.
_NOTE_EVERY_MS: Final = 30_000
# A watch is extended by this much to confirm a suspicion, or after an interruption.
_OVERTIME_MS: Final = 30_000
_METRICS_AWAITED_MS: Final = 600_000
# A release passes only if at least this share of its watch was measured.
_COUNTED_SHARE_MIN: Final = 0.2
# A verdict shows the evidence of at most this many services.
_EVIDENCE_MAX: Final = 10
# A release may take this long over its first requests without counting as hung, or as serving nobody.
_WARM_UP_MS: Final = 30_000


class _Measurement(NamedTuple):
    """The release's counts in one round, by service. It is empty if metrics are missing."""

    # For the services that the release can affect.
    evidence: Sequence[Evidence] = ()
    since_suspicion: Mapping[str, Counts] = {}
    after_update: Mapping[str, Counts] = {}

    # A service in use that now gives only 4xx responses. A new login does that too, so it rolls nothing back.
    refusing: str | None = None


class _Judgement(NamedTuple):
    service: str | None
    reason: str
    standing: rule.Standing


def judge_release(role: RoleRound, roles: Iterable[RoleRound], died: Mapping[str, int]) -> None:
    """Judge the watched release. `died` says when each dead node was found so."""
    watch = role.state.watch
    if watch is None or watch.verdict.outcome != "watching":
        return
    watch.changed_behind = _changed_behind(role, watch)
    _predict(role, watch)
    if watch.baseline.counts is None:
        watch_queries.measure_baseline(role, watch.baseline)
    reachable = watch_pauses.reachable_roles(role, roles)
    measured = _Measurement()
    if watch_pauses.has_all_reports(role, reachable):
        pause = watch_pauses.pause_or_resume(role, watch, reachable, died)
        watch.verdict = replace(watch.verdict, reason=pause)
        measured = _measure(role, watch)
    evidence = measured.evidence
    if evidence and (finding := _confirmed_finding(role, watch, measured)):
        _react(role, watch, finding, evidence)
        return
    watch.awaited_observation = None
    if evidence and _is_warm(role, watch_queries.after_update_ts(watch)):
        _note_refusals(watch, measured)
    if evidence and role.now - watch.noted_ts >= _NOTE_EVERY_MS and _shown(evidence) != watch.verdict.evidence:
        watch.verdict = replace(watch.verdict, evidence=_shown(evidence))
        watch.noted_ts = role.now
    _end_if_due(role, watch, measured)


def gather_evidence(role: RoleRound, watch: Watch) -> list[Evidence] | None:
    """Return evidence about the services that the release can affect; None if metrics are missing."""
    return list(_measure(role, watch).evidence) or None


def why_undecided(role: RoleRound) -> str | None:
    """Return why a canary must not spread yet, although its time is up."""
    watch = role.state.watch
    if watch is None or watch.verdict.outcome != "watching" or watch.verdict.version != role.incoming_version:
        return None
    measured = _measure(role, watch)
    if not measured.evidence:
        return watch.verdict.reason or "metrics are missing"
    looks_worse = any(_findings(role, watch, measured)) or any(map(rule.has_more_abandoned, measured.evidence))
    return "the release looks worse" if looks_worse else None


def conclude(
    role: RoleRound, watch: Watch, outcome: Outcome, reason: str | None, evidence: Sequence[Evidence] | None = None
) -> None:
    shown = _shown(evidence) if evidence else watch.verdict.evidence
    watch.verdict = replace(watch.verdict, outcome=outcome, reason=reason, until=role.now, evidence=shown)
    # Nothing reads the baseline's counts or the previous watch after these outcomes.
    if outcome in ("passed", "inconclusive"):
        watch.baseline.counts = {}
        role.state.previous_watch = None
    role.say(f"verdict on {watch.verdict.version}: {outcome}{f'; {reason}' if reason else ''}")


def _measure(role: RoleRound, watch: Watch) -> _Measurement:
    """Read the counts. The repeats of a service that has stopped serving become errors.

    An ingress cannot do that itself. After a restart it does not know whether a failing page ever worked, and it never
    knows whom the other nodes serve.
    """
    old = watch.baseline.counts
    new = watch_queries.current_counts(role, watch)
    if old is None or new is None:
        return _Measurement()
    affected = [daemon for daemon in watch_pauses.affected_daemons(role, watch.changed) if daemon in new]
    since_suspicion = watch_queries.counts_since_suspicion(role, watch)
    after_update = watch_queries.counts_after_update(role, watch)
    stopped = {
        daemon
        for daemon in after_update.keys() & affected
        if rule.has_stopped_serving(watch.baseline.just_before.get(daemon, Counts()), after_update[daemon])
    }
    if _is_warm(role, watch_queries.after_update_ts(watch)):
        for counts in (new, since_suspicion):
            counts.update({daemon: counts[daemon].with_repeats_as_errors() for daemon in stopped & counts.keys()})
    return _Measurement(
        evidence=[Evidence(service=daemon, old=old.get(daemon, Counts()), new=new[daemon]) for daemon in affected],
        since_suspicion=since_suspicion,
        after_update=after_update,
        refusing=min((daemon for daemon in stopped if after_update[daemon].refusals >= rule.ERRORS_MIN), default=None),
    )


def _note_refusals(watch: Watch, measured: _Measurement) -> None:
    watch.verdict = replace(watch.verdict, refuses=measured.refusing is not None, service=measured.refusing)


def _is_warm(role: RoleRound, since: int | None) -> bool:
    return since is not None and role.now - since >= _WARM_UP_MS


def _changed_behind(role: RoleRound, watch: Watch) -> dict[str, list[str]]:
    changed = set(watch.changed)
    return {
        daemon: sorted(changed.intersection(role.declaration.with_dependencies([daemon])))
        for daemon in watch_pauses.affected_daemons(role, watch.changed)
        if daemon not in changed
    }


def _shown(evidence: Sequence[Evidence]) -> list[Evidence]:
    ranked = sorted(evidence, key=lambda compared: (not rule.is_doubtful(compared), not compared.new.requests))
    return ranked[:_EVIDENCE_MAX]


def _confirmed_finding(role: RoleRound, watch: Watch, measured: _Measurement) -> _Judgement | None:
    findings = list(_findings(role, watch, measured))
    exhausts_memory = any(evidence.new.oom_kills >= rule.CRASHES_MIN for evidence in measured.evidence)
    confirmed = next((finding for finding in findings if finding.standing == "confirmed"), None)
    if not findings:
        watch.suspected_ts = None
    elif _fails_elsewhere(role, watch) and not exhausts_memory:
        watch_pauses.interrupt(watch)
        watch.doubt = "services that it did not change failed too"
    elif watch.suspected_ts is None:
        watch.suspected_ts = role.now
    elif all(finding.standing == "dismissed" for finding in findings):
        watch.requests_ts = watch.step_ts
        watch.suspected_ts = None
    elif confirmed is not None and role.now < watch.suspected_ts + rule.LASTING_MS:
        watch.confirmed_ts = role.now
    else:
        return confirmed
    return None


def _findings(role: RoleRound, watch: Watch, measured: _Measurement) -> Iterator[_Judgement]:
    waited_ms = role.now - (watch.step_ts or role.now)
    by_time: rule.Standing = "confirmed" if waited_ms >= rule.CONFIRM_AFTER_MS else "open"
    exposure = _exposure(role)
    for evidence in measured.evidence:
        service = evidence.service
        later = measured.since_suspicion.get(service, Counts())
        if reason := _judge_crashes(role, watch, evidence):
            still_crashes = later.crashes > 0 or role.is_down(service)
            yield _Judgement(service, reason, by_time if still_crashes else "open")
        if reason := rule.judge_errors(evidence, watch.baseline.just_before.get(service, Counts()), exposure):
            yield _Judgement(service, reason, rule.review_errors(evidence.old, later, waited_ms, exposure))
        if _has_hung(role, watch, evidence):
            still_hangs = service in watch_queries.hanging_daemons(role, watch.step_ts, [HUNG])
            recovery: rule.Standing = "dismissed" if waited_ms >= rule.DISMISS_AFTER_MS else "open"
            reason = f"{service} hangs: a page that used to be fast has not responded since the release"
            yield _Judgement(service, reason, by_time if still_hangs else recovery)
    if role.state.update is None and (reason := why_unhealthy(role)):
        yield _Judgement(None, reason, by_time)


def _has_hung(role: RoleRound, watch: Watch, evidence: Evidence) -> bool:
    """Return whether an ingress blames the release for a hang, and the old release was seen to respond."""
    if not _is_warm(role, watch.requests_ts):
        return False
    hung = watch_queries.hanging_daemons(role, watch.requests_ts, [HUNG])
    return evidence.service in hung and evidence.old.successes > 0


def _judge_crashes(role: RoleRound, watch: Watch, evidence: Evidence) -> str | None:
    daemon = evidence.service
    baseline = watch.baseline
    slot = watch_queries.watched_slot(role, watch)
    if watch.crashes_ts is None or daemon in watch.excused or daemon not in role.state.slots[slot].daemons:
        return None
    # The old release restarted too, and it is unknown how often.
    if daemon in baseline.restarted and daemon not in (baseline.counts or {}):
        return None
    states = [instance.state for _, instance in instance_reports(role, daemon, slot)]
    return rule.judge_crashes(
        evidence,
        old_s=(baseline.until_ts - baseline.since_ts) / 1000,
        new_s=watch_queries.counted_ms(role, watch.crashes_ts) / 1000,
        instances=len(states),
        has_given_up=set(states) == {"failed"} and f"{role.name}/{daemon}" not in baseline.down,
    )


def _exposure(role: RoleRound) -> float:
    update = role.state.update
    steps = role.declaration.steps
    return 1.0 if update is None or update.step >= len(steps) else (steps[update.step].share or 100) / 100


def _fails_elsewhere(role: RoleRound, watch: Watch) -> bool:
    """Return whether a service that the release cannot affect now fails too, as when a shared dependency does."""
    old = watch.baseline.counts or {}
    new = watch_queries.current_counts(role, watch) or {}
    others = new.keys() - watch_pauses.affected_daemons(role, watch.changed)
    hanging = others & watch_queries.hanging_daemons(role, watch.requests_ts)
    if any(old.get(name, Counts()).successes for name in hanging):
        return True
    return any(rule.has_more_errors(old.get(name, Counts()), new[name]) for name in others)


def _predict(role: RoleRound, watch: Watch) -> None:
    """Note in the verdict whether a rollback is already known to be left to an operator."""
    setting = find_setting(role, watch.verdict.version)
    data = survey_served(role, watch.fallback)
    # Only the end of work on the data shows whether it was a migration.
    expected = Data.UNCHANGED if data.kind is Data.WORKING else data.kind
    only_reports = decide(Stage.SERVED, expected, setting) is Action.KEEP
    # By default it is so for every release of a project with data, which is no news.
    is_news = only_reports and setting != Setting()
    reason = _explain_keeping(role, watch.fallback, data, setting) if is_news else None
    watch.verdict = replace(watch.verdict, only_reports=only_reports, only_reports_because=reason)


def _react(role: RoleRound, watch: Watch, finding: _Judgement, evidence: Sequence[Evidence]) -> None:
    """Roll back a release that is clearly worse, or report it."""
    if not confirm_by_observation(role, watch):
        return
    is_own = finding.service in (None, *watch_pauses.affected_daemons(role, watch.fallback.changed))
    fallback = watch.fallback if is_own or watch.earlier is None else watch.earlier
    setting = find_setting(role, watch.verdict.version)
    data = survey_served(role, fallback, _find_obstacle(role, fallback))
    action = decide(Stage.SERVED, data.kind, setting)
    if action is Action.WAIT:
        watch.confirmed_ts = role.now
        watch.awaited_observation = None
        return
    behind = watch.changed_behind.get(finding.service or "", [])
    reason = f"{finding.reason} after a change to {', '.join(behind)}" if behind else finding.reason
    watch.verdict = replace(watch.verdict, service=finding.service, fallback=fallback.version)
    update = role.state.update
    if action is Action.KEEP:
        watch.verdict = replace(watch.verdict, kept_because=_explain_keeping(role, fallback, data, setting))
        conclude(role, watch, "worse", reason, evidence)
        # The update is paused, so that a bad canary does not spread.
        if update is not None and update.step < len(role.declaration.steps):
            rollback.pause_update(role, reason)
        return
    reason += describe_rollback(data, fallback.version)
    conclude(role, watch, "rolled back", reason, evidence)
    slot = watch_queries.watched_slot(role, watch)
    entries = [role.entry(daemon, slot) for daemon in (*behind, finding.service) if daemon]
    if update is None:
        rollback.roll_back_to(role, fallback.version, Failure(ts=role.now, reason=reason, entries=entries))
    else:
        rollback.revert_with_partners(role, reason, entries)


def _find_obstacle(role: RoleRound, fallback: Fallback) -> str | None:
    """Return what rules a rollback out, whatever the settings are."""
    if role.state.update is None and not rollback.can_return_to(role, fallback.version):
        return f"the nodes no longer keep {fallback.version}"
    opened = rollback.find_opened_routes(role, fallback.version)
    return rollback.volume_obstacle(role, fallback.version) or next(iter(opened), None)


def _explain_keeping(role: RoleRound, fallback: Fallback, data: DataState, setting: Setting) -> str:
    """Return why a worse release is not rolled back, with what is known of the schema."""
    if (veto := describe_veto(setting)) is not None:
        return f"{veto}; {data.reason}" if data.reason else veto
    if data.kind not in (Data.UNCHANGED, Data.UNKNOWN):
        return data.reason
    sign = fallback.risk or find_data_sign(role)
    if setting.watch == "auto":
        return f"{sign}, and {data.reason}"
    return f"{sign}, and manor cannot tell whether {fallback.version} can read what was written since; {data.reason}"


def _new_restart_loops(role: RoleRound, watch: Watch) -> Iterator[str]:
    """Yield the changed daemons that have begun to restart in a loop.

    Exits with status 0 are no crashes, yet a server that keeps exiting has not passed.
    """
    slot = watch_queries.watched_slot(role, watch)
    for daemon in sorted(role.state.slots[slot].daemons.keys() & set(watch.changed) - set(watch.baseline.restarted)):
        if any(instance.crash_loop for _, instance in instance_reports(role, daemon, slot)):
            yield daemon


def _end_if_due(role: RoleRound, watch: Watch, measured: _Measurement) -> None:
    evidence = measured.evidence
    until = watch.verdict.until
    if until is None:
        return
    is_unmeasured = not evidence and watch.verdict.reason is None
    if is_unmeasured:
        until += _METRICS_AWAITED_MS
    elif not evidence or watch.suspected_ts is not None:
        suspected_at = max(until, watch.step_ts or 0)
        overtime_begins_at = min(suspected_at, until + _METRICS_AWAITED_MS)
        until = overtime_begins_at + _OVERTIME_MS
    role.wake(until)
    if role.now < until:
        return
    doubt = _find_doubt(role, watch, measured)
    hangs = any(map(rule.has_more_abandoned, evidence))
    watch.verdict = replace(watch.verdict, unmeasured=is_unmeasured, hangs=hangs)
    _note_refusals(watch, measured)
    conclude(role, watch, "inconclusive" if doubt else "passed", doubt, evidence)


def _why_unserved(measured: _Measurement) -> str | None:
    for compared in measured.evidence:
        for counts in (compared.new, measured.after_update.get(compared.service, Counts())):
            if reason := rule.describe_unserved(compared.service, compared.old, counts):
                return reason
    return None


def _find_doubt(role: RoleRound, watch: Watch, measured: _Measurement) -> str | None:
    """Return the strongest reason why a release has not passed its watch, or None."""
    evidence = measured.evidence
    hanging = next(filter(rule.has_more_abandoned, evidence), None)
    if hanging is not None:
        return f"clients gave up on {hanging.new.abandoned} of {hanging.new.requests} requests to {hanging.service}"
    unresponsive = watch_queries.hanging_daemons(role, watch.requests_ts)
    if stalled := unresponsive.intersection(watch_pauses.affected_daemons(role, watch.changed)):
        return f"{min(stalled)} stopped responding"
    if unserved := _why_unserved(measured):
        return unserved
    doubtful = next(filter(rule.is_doubtful, evidence), None)
    if doubtful is not None:
        return f"too little evidence against {doubtful.service}"
    recorded = watch.verdict.reason or watch.doubt
    if recorded:
        return recorded
    if not evidence:
        return "metrics are missing"
    counted_ms = role.now - (watch.requests_ts or role.now)
    if counted_ms < watch.settings.seconds * 1000 * _COUNTED_SHARE_MIN:
        return "it was interrupted until shortly before the end"
    repeating = next(filter(rule.has_more_repeats, evidence), None)
    if repeating is not None:
        return f"{repeating.service} also failed {repeating.new.repeats} repeats of a client's failing URLs"
    return next((f"{daemon} keeps restarting" for daemon in _new_restart_loops(role, watch)), None)
