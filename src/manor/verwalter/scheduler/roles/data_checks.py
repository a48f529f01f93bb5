"""Have the nodes observe a Compose project's data, for `model/updates/data.py`.

An update of a project with volumes waits for the first observation, which is recorded as how the old release left the
data. Others follow after its migrations, during a slow start, at its end, and before each decision about a bad release.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from manor.model.data_observation import DataObservation, DataRequest, merge_observations
from manor.model.role_state import AdvancingUpdate, DataCheck, LeftData, Update, Watch
from manor.model.rules.role import RoleRound
from manor.model.rules.shipped_volumes import binding_volumes
from manor.model.updates.comparison import compare, find_doubt, update_commands, written_volumes
from manor.model.updates.decision import Data
from manor.verwalter.scheduler.roles.migrations import migrations_of
from manor.verwalter.scheduler.roles.volume_hazards import existing_volumes

_RESPONSE_WITHIN_MS: Final = 12_000
# An observation this recent is not repeated.
FRESH_MS: Final = 2_000


def follow_data(role: RoleRound) -> None:
    """Take the nodes' responses, and request the observations that the update calls for. Idempotent."""
    state = role.state
    update = state.update
    _collect(role)
    followed = state.data_check and state.data_check.update
    if update is not None and role.incoming_version is not None and update.id != followed:
        _begin(role, update)
    check = state.data_check
    if check is None or not check.baseline or check.pending:
        return
    if update is None or update.id != check.update:
        check.stage = "ended"
        request_observation(role)
    elif check.stage == "begun" and 0 < len(migrations_of(role)) <= update.step:
        check.stage = "migrated"
        request_observation(role)


def is_taking_baseline(role: RoleRound) -> bool:
    """Return whether the update must not start anything yet."""
    check = role.state.data_check
    return check is not None and bool(check.pending) and check.pending == check.baseline


def confirm_by_observation(role: RoleRound, decider: Update | Watch) -> bool:
    """Return whether the data was observed after a decision first came out so. Until then, request that.

    An earlier observation may lack what an instance did just before it failed.
    """
    check = role.state.data_check
    if check is None:
        return True
    if decider.awaited_observation is None:
        decider.awaited_observation = check.count + 1
    if check.count < decider.awaited_observation:
        request_observation(role)
    return check.count - bool(check.pending) >= decider.awaited_observation


def observe_regularly(role: RoleRound, rest_ms: int = 0) -> None:
    """Request an observation once the last one is this old, and no longer fresh."""
    check = role.state.data_check
    if check is None or check.pending:
        return
    due_at = check.observed_ts + max(rest_ms, FRESH_MS)
    if role.now >= due_at:
        request_observation(role)
    role.wake(due_at)


def has_changed_since(role: RoleRound, version: str) -> bool:
    """Return whether the last observation differs from how a version left the data."""
    check = role.state.data_check
    return check is not None and compare(role.state.left_data.get(version), check.latest).kind is Data.CHANGED


def request_observation(role: RoleRound, *, is_baseline: bool = False) -> None:
    """Open a request, unless one is open."""
    check = role.state.data_check
    if check is not None and not check.pending:
        check.count += 1
        check.pending = f"{role.now}.{check.count}"
        check.requested_ts = role.now
        if is_baseline:
            check.baseline = check.pending
        _collect(role)


def data_request(role: RoleRound) -> DataRequest | None:
    """Return the role's entry in the service map."""
    check = role.state.data_check
    if check is None or not (check.pending or check.baseline):
        return None
    return DataRequest(
        id=check.pending,
        baseline=check.baseline,
        volumes={name: host for name, host in _volume_hosts(role).items() if host is not None},
        entries=check.entries,
        job_volumes=check.job_volumes,
    )


def _begin(role: RoleRound, update: Update) -> None:
    state = role.state
    if state.data_check is not None and state.data_check.baseline:
        _add_findings(role, doubt="the files were not checked after an earlier update")
    kept = {state.version, state.previous, *state.earlier[-role.declaration.keep_versions :]}
    state.left_data = {version: left for version, left in state.left_data.items() if version in kept}
    is_compose = role.release_in(update.target).project is not None
    previous = state.data_check or DataCheck()
    check = DataCheck(update=update.id, count=previous.count, latest=replace(previous.latest, data_sign=""))
    has_started = bool(update.goals or update.step or (isinstance(update, AdvancingUpdate) and update.run))
    if not is_compose or not _volume_hosts(role) or has_started or update.rollback:
        _add_findings(role, doubt="the data was not observed during an update")
        state.data_check = check if state.left_data or is_compose else None
        return
    daemons = role.changed_daemons(update.target)
    job_volumes = {name for job in update_commands(role) for name in written_volumes(role, update.target, job)}
    check.entries = {
        role.entry(name, update.target): tuple(written_volumes(role, update.target, name)) for name in daemons
    }
    # A rollback makes no difference to a volume that only unchanged daemons mount, such as one with static files.
    replaced = (state.slots[slot].daemons[name] for slot in state.slots for name in role.changed_daemons(slot))
    mounted = {name for setup in replaced for name in binding_volumes(role, setup)}
    check.job_volumes = tuple(sorted(job_volumes & mounted))
    state.data_check = check
    request_observation(role, is_baseline=True)


def _collect(role: RoleRound) -> None:
    """Close the open request once every node has responded, or one cannot."""
    state = role.state
    check = state.data_check
    if check is None or not check.pending:
        return
    observation = _merge_responses(role, check)
    if observation is None:
        role.wake(check.requested_ts + _RESPONSE_WITHIN_MS)
        return
    # A migration that was seen still counts while its database cannot be read.
    last_known = check.latest.schemas if observation.unobserved else {}
    data_sign = observation.data_sign or check.latest.data_sign
    check.latest = replace(observation, schemas=last_known | observation.schemas, data_sign=data_sign)
    update = state.update
    if check.pending == check.baseline and update is not None and update.id == check.update:
        check.before = LeftData(schemas=observation.schemas, unobserved=observation.unobserved)
        # A release that was restored after a migration is not known to work with it, so its first record stays.
        if not has_changed_since(role, state.version):
            state.left_data[state.version] = check.before
        _add_findings(role, doubt=find_doubt(role, update, observation))
    _add_findings(role, rewritten=observation.rewritten)
    if check.before is not None and observation.rewritten:
        check.before = replace(check.before, rewritten=observation.rewritten)
    if check.baseline and check.stage == "ended":
        _add_findings(role, doubt=observation.file_doubt)
        check.baseline = ""
        check.before = None
    check.pending = ""
    check.observed_ts = role.now
    if observation.work and not observation.only_start_period:
        check.worked_ts = role.now
        check.last_work = observation.work


def _add_findings(role: RoleRound, *, doubt: str = "", rewritten: str = "") -> None:
    """Record what an update has done. That stands between the data and every earlier release."""
    role.state.left_data = {
        version: replace(left, doubt=left.doubt or doubt, rewritten=left.rewritten or rewritten)
        for version, left in role.state.left_data.items()
    }


def _merge_responses(role: RoleRound, check: DataCheck) -> DataObservation | None:
    volume_hosts = _volume_hosts(role)
    parts = [_failure(f"each node has its own volume `{name}`") for name, host in volume_hosts.items() if host is None]
    placed = (host for slots in role.state.place.values() for counts in slots.values() for host in counts)
    living = (host for host in placed if host in role.nodes and role.nodes[host].state != "dead")
    for host in sorted({*living, *filter(None, volume_hosts.values())}):
        node = role.nodes.get(host)
        if node is None or node.state in ("dead", "unmanaged") or node.supervisor_stopped:
            parts.append(_failure(f"{host} does not respond"))
        elif node.reported and node.data_observations is None:
            parts.append(_failure(f"lithos on {host} does not observe the data"))
        elif (observed := (node.data_observations or {}).get(str(role.sandbox))) and observed.id == check.pending:
            # What lithos could not read is a database too.
            parts.append(replace(observed, data_sign=observed.data_sign or observed.unobserved))
        elif role.now < check.requested_ts + _RESPONSE_WITHIN_MS:
            return None
        else:
            parts.append(_failure(f"{host} could not check for schema changes within {_RESPONSE_WITHIN_MS // 1000} s"))
    # The responses may be read too late, for example after an election.
    if role.now > check.requested_ts + _RESPONSE_WITHIN_MS:
        parts.append(_failure(f"the check for schema changes took over {_RESPONSE_WITHIN_MS // 1000} s"))
    return merge_observations(check.pending, parts)


def _failure(reason: str) -> DataObservation:
    return DataObservation(unobserved=reason, file_doubt=reason)


def _volume_hosts(role: RoleRound) -> dict[str, str | None]:
    """Return the project's existing volumes, each with its node if it has only one."""
    setups = (
        setup for slot in role.state.slots.values() for setup in (*slot.daemons.values(), *slot.commands.values())
    )
    names = {name for setup in setups for name in binding_volumes(role, setup)}
    pins = {name: role.pins.get(f"{role.sandbox}/{name}") for name in sorted(names & existing_volumes(role))}
    return {name: None if pin is None else pin.host for name, pin in pins.items()}
