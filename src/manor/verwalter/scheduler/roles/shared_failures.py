"""Clear a release that was rolled back, if the old one then fails in the same way.

It stays in `failed`, so that `version: latest` does not start it again and again. But it is not shown as failed.
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from manor.model import verdict as rule
from manor.model.ingress.hangs import HUNG
from manor.model.reports import Instance
from manor.model.responses import Phase
from manor.model.role_state import Failure, Update, Watch
from manor.model.rules.role import RoleRound
from manor.model.rules.starts import RESTARTS_MAX, instance_reports
from manor.model.updates.deadlines import deadline, start_limit_ms
from manor.verwalter.scheduler.roles import watch_queries
from manor.verwalter.scheduler.roles.data_checks import has_changed_since


def note_shared_failure(role: RoleRound) -> None:
    """Compare the old release's failures with those of the one that is being rolled back, or has just been."""
    update, watch = role.state.update, role.state.watch
    if update is not None and update.phase is Phase.REVERTING:
        _clear_if(role, role.state.slots[update.target].version, lambda failure: _starts_alike(role, update, failure))
    elif watch is not None:
        _clear_if(role, watch.verdict.version, lambda _: _serves_alike(role, watch))


def _clear_if(role: RoleRound, version: str, fails_alike: Callable[[Failure], bool]) -> None:
    state = role.state
    failure = state.failed.get(version)
    if failure is None or failure.is_shared:
        return
    # After a migration, the old release's failure is the new one's doing.
    if has_changed_since(role, state.version) or not fails_alike(failure):
        return
    finding = f"{state.version} fails in the same way, so {version} does not count as failed"
    state.failed[version] = replace(failure, is_shared=True, reason=f"{failure.reason}; {finding}")
    role.say(finding)


def _starts_alike(role: RoleRound, update: Update, failure: Failure) -> bool:
    if failure.daemon not in role.state.slots[update.source].daemons:
        return False
    instances = [instance for _, instance in instance_reports(role, failure.daemon, update.source)]
    if failure.crashed:
        return any(map(_keeps_crashing, instances))
    limit_ms = start_limit_ms(role, failure.daemon)
    starts = (instance.since for instance in instances if instance.state in ("starting", "unhealthy"))
    return any(role.now >= deadline(role, since, limit_ms) for since in starts)


def _keeps_crashing(instance: Instance) -> bool:
    is_looping = instance.restarts > RESTARTS_MAX and (instance.state != "ready" or bool(instance.crash_loop))
    return is_looping or instance.state == "failed" or instance.cannot_start


def _serves_alike(role: RoleRound, watch: Watch) -> bool:
    since = watch_queries.after_rollback_ts(role, watch)
    evidence = next((one for one in watch.verdict.evidence if one.service == watch.verdict.service), None)
    # A few seconds of errors may only be the old release's warm-up.
    if since is None or evidence is None or role.now < since + rule.DISMISS_AFTER_MS:
        return False
    restored = watch_queries.counts_after_rollback(role, since).get(evidence.service, rule.Counts())
    if rule.is_doubtful(evidence):
        return rule.fails_alike(evidence, restored)
    return evidence.service in watch_queries.hanging_daemons(role, since, [HUNG])
