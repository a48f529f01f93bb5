"""The life of a watch: it begins with an update, outlasts it, and gives way to the next.

`watch_judge.py` reaches the verdict. Rollbacks and first versions are not watched.

If v3 follows during the watch on v2, and a service fails that only v2 changed, the project returns to v1. If the update
to v3 is undone, the watch on v2 starts again. After a migration, its errors may not be v2's own.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from manor.model.responses import Phase
from manor.model.role_state import Baseline, Fallback, Update, Watch
from manor.model.rules.role import RoleRound
from manor.model.rules.starts import instance_reports
from manor.model.updates.data import find_data_sign
from manor.model.updates.health_query import RETIRED_WITHIN_MS
from manor.model.updates.settings import watch_settings
from manor.model.verdict import OLD_REQUESTS_MIN, Verdict, is_doubtful
from manor.verwalter.scheduler.roles import slots
from manor.verwalter.scheduler.roles.data_checks import has_changed_since
from manor.verwalter.scheduler.roles.volume_hazards import record_served
from manor.verwalter.scheduler.roles.watch_judge import conclude, gather_evidence
from manor.verwalter.scheduler.roles.watch_pauses import down_daemons, interrupt, reachable_roles
from manor.verwalter.scheduler.roles.watch_queries import SAMPLE_MS

_BASELINE_MS: Final = 1_800_000


def follow_updates(role: RoleRound, roles: Iterable[RoleRound]) -> None:
    """Bring the watch in line with what has happened to the role's versions. Idempotent."""
    state = role.state
    update = state.update
    if update is not None and role.incoming_version is not None:
        record_served(role, update)
    if update is not None and role.incoming_version is not None and not update.rollback:
        is_watched = state.watch is not None and state.watch.verdict.since == update.started_ts
        if not is_watched and update.phase is not Phase.SWITCHED:
            _begin(role, update, roles)
    if state.watch is not None:
        _follow(role, state.watch)
    if state.previous_watch is not None and update is None:
        _follow_previous(role, state.previous_watch)


def _begin(role: RoleRound, update: Update, roles: Iterable[RoleRound]) -> None:
    state = role.state
    previous = state.watch
    if previous is not None:
        if previous.verdict.outcome == "watching":
            conclude(role, previous, "superseded", None, gather_evidence(role, previous))
        state.previous_watch = previous
        state.watch = None
    version = state.slots[update.target].version
    settings = watch_settings(role, version)
    if settings is None or state.unproven:
        return
    settled_ts = max(state.version_ts, state.retired_ts or 0) + RETIRED_WITHIN_MS
    since_ts = min(max(settled_ts, update.started_ts - _BASELINE_MS), update.started_ts - SAMPLE_MS)
    changed = role.changed_daemons(update.target)
    watch = Watch(
        verdict=Verdict(version=version, compared_with=state.version, since=update.started_ts),
        settings=settings,
        baseline=Baseline(
            since_ts=since_ts,
            until_ts=update.started_ts,
            down=down_daemons(reachable_roles(role, roles)),
            restarted=_restarted_daemons(role),
        ),
        fallback=Fallback(version=state.version, changed=changed, risk=find_data_sign(role)),
    )
    if previous is not None and previous.verdict.version == state.version:
        _take_over(watch, previous)
    elif previous is not None and previous.verdict.compared_with == state.version:
        _keep_longer_baseline(watch, previous.baseline)
    if watch.changed:
        state.watch = watch


def _keep_longer_baseline(watch: Watch, earlier: Baseline) -> None:
    """Use the earlier baseline if it covers more time.

    Soon after a rollback, the old release has served too little again to be a yardstick.
    """
    own = watch.baseline
    if earlier.counts and earlier.until_ts - earlier.since_ts > own.until_ts - own.since_ts:
        watch.baseline = replace(earlier, down=own.down)


def _restarted_daemons(role: RoleRound) -> list[str]:
    slot = role.state.slot
    return [
        daemon
        for daemon in sorted(role.state.slots[slot].daemons)
        if any(instance.restarts for _, instance in instance_reports(role, daemon, slot))
    ]


def _take_over(watch: Watch, previous: Watch) -> None:
    """Carry an unfinished or bad verdict over to the next watch.

    A release that looks bad is no yardstick and no fallback. One that is not judged yet stays under watch.
    """
    verdict = previous.verdict
    if verdict.outcome not in ("worse", "superseded") or previous.fallback.version == watch.verdict.version:
        return
    comparable = (one for one in verdict.evidence if one.new.crashes or one.old.requests >= OLD_REQUESTS_MIN)
    doubted = [evidence.service for evidence in comparable if is_doubtful(evidence)]
    is_own_fault = set(doubted) <= set(previous.fallback.changed)
    before = previous.fallback if is_own_fault and previous.fallback.changed else previous.earlier or previous.fallback
    combined = Fallback(
        version=before.version,
        changed=sorted({*before.changed, *watch.fallback.changed}),
        risk=watch.fallback.risk or before.risk,
    )
    if verdict.outcome == "worse" or doubted:
        watch.fallback = combined
        watch.baseline = previous.baseline
        watch.verdict = replace(watch.verdict, compared_with=verdict.compared_with)
    else:
        watch.earlier = combined


def _follow(role: RoleRound, watch: Watch) -> None:
    state = role.state
    update = state.update
    verdict = watch.verdict
    failure = state.failed.get(verdict.version)
    is_current = verdict.version == state.version and failure is None
    if verdict.outcome == "watching":
        if failure is not None:
            conclude(role, watch, "rolled back", failure.reason)
        elif not is_current and verdict.version != role.incoming_version:
            conclude(role, watch, "superseded", None)
        elif verdict.until is None and (update is None or update.phase is Phase.SWITCHED):
            watch.verdict = replace(verdict, until=role.now + watch.settings.seconds * 1000)
    elif verdict.outcome == "worse" and is_current and update is not None:
        if state.slots[update.target].version == state.version and update.started_ts > (verdict.until or 0):
            _resume(watch)  # a restart gets a second opinion
    elif watch.is_rolling_back and is_current:
        watch.verdict = replace(verdict, kept_because=f"the rollback to {verdict.fallback} did not succeed")
        conclude(role, watch, "worse", verdict.reason)
    elif watch.is_rolling_back and update is None:
        watch.returned_ts = role.now


def _follow_previous(role: RoleRound, previous: Watch) -> None:
    state = role.state
    verdict = previous.verdict
    if verdict.version != state.version:
        if verdict.outcome == "worse":
            slots.forget(role, verdict.version)
        return
    if state.watch is not None and state.watch.verdict.version == state.version:
        return
    was_cut_short = verdict.outcome == "superseded" and state.version_ts <= (verdict.until or 0)
    if was_cut_short and previous.settings.action != "rollback" and _may_run_on_newer_data(role):
        return
    if was_cut_short or verdict.outcome == "worse":  # the update that followed was undone
        if state.watch is not None and (risk := state.watch.fallback.risk):  # but not its changes to the data
            previous.fallback = replace(previous.fallback, risk=previous.fallback.risk or risk)
            previous.earlier = previous.earlier and replace(previous.earlier, risk=previous.earlier.risk or risk)
        state.previous_watch = state.watch
        state.watch = previous
        if was_cut_short:
            _resume(previous)


def _may_run_on_newer_data(role: RoleRound) -> bool:
    """Return whether an update that was undone has migrated the data, or the nodes are still finding out.

    The errors of the current release would then not be its own, and must not cost it its place as a rollback target.
    """
    check = role.state.data_check
    is_unknown = check is not None and bool(check.baseline)
    return is_unknown or has_changed_since(role, role.state.version)


def _resume(watch: Watch) -> None:
    verdict = watch.verdict
    watch.verdict = Verdict(version=verdict.version, compared_with=verdict.compared_with, since=verdict.since)
    interrupt(watch)
