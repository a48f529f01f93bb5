"""Tell whether a project's schema has changed since the target of a rollback, or during an update that failed."""

from __future__ import annotations

from functools import partial
from typing import Final

from manor.config.findings import warning_line
from manor.deploy.client.connection import Connection
from manor.deploy.client.snapshot import ClusterSnapshot, fetch_schedule
from manor.deploy.client.timeouts import FAST_POLL_S
from manor.deploy.client.wait import Done, Outcome, WaitFailed, Waiting
from manor.http.client import Client, ClientError
from manor.model.actions import ObserveData, read_result
from manor.model.data_observation import DataObservation
from manor.model.role_state import LeftData
from manor.model.updates.comparison import describe_schema_change

# A site may be down meanwhile.
_OBSERVED_WITHIN_S: Final = 4.0

# After a failed update, nothing waits for the command, so the nodes get all the time that the leader gives them.
_OBSERVED_AFTERWARDS_WITHIN_S: Final = 15.0


def describe_schema_since(reads: Connection, project: str, target: str) -> str | None:
    """Have the nodes take the fingerprints, and return a line about them. None for a project without volumes."""
    state = fetch_schedule(reads).state_of(project)
    if state is None:
        return None
    left = state.left_data.get(target)
    if left is not None and state.data_check is not None:
        now = _observe(reads.agent, project, state.data_check.latest.id, _OBSERVED_WITHIN_S)
        return _compare(project, target, left, now)
    if any(setup.volumes for slot in state.slots.values() for setup in slot.daemons.values()):
        return (
            f"{project}: it is not known whether the schema has changed since {target}, because none was recorded then"
        )
    return None


def describe_leftover_migration(agent: Client, project: str, restored: str) -> str | None:
    """Return a warning if a failed update has left the restored release a changed schema, or may have."""
    try:
        state = fetch_schedule(agent).state_of(project)
    except ClientError:  # which must not hide why the update has failed
        return None
    left = None if state is None else state.left_data.get(restored)
    if state is None or state.data_check is None or left is None or not left.schemas:
        return None
    now = _observe(agent, project, state.data_check.latest.id, _OBSERVED_AFTERWARDS_WITHIN_S)
    if describe_schema_change(left, now):
        with_data = f"`manor rollback -p {project} {restored} --with-data`"
        remedy = f"If {restored} fails, deploy a fix for the migrated data, or see {with_data}."
        return f"{_compare(project, restored, left, now)}. {remedy}"
    return _compare(project, restored, left, now) if now.unobserved and not left.unobserved else None


def _compare(project: str, target: str, left: LeftData, now: DataObservation) -> str:
    if change := describe_schema_change(left, now):
        return warning_line(
            f"{project}: {change} since {target}, which may not work with it; a rollback does not undo that"
        )
    if doubt := left.unobserved or now.unobserved:
        return f"{project}: it is not known whether the schema has changed since {target}: {doubt}"
    if left.rewritten:
        return warning_line(f"{project}: no schema has changed since {target}, but {left.rewritten}")
    if not left.schemas:
        return f"{project}: if it uses a database outside the project, that may have changed since {target}"
    caveat = f"; but {now.missing_ledger}" if now.missing_ledger else ""
    return f"{project}: the schema of {', '.join(left.schemas)} has not changed since {target}{caveat}"


def _observe(agent: Client, project: str, last_id: str, within_s: float) -> DataObservation:
    """Request a fingerprint, without a retry: it only adds to a message, and must not delay the command's own error."""
    try:
        result = read_result(agent.send_action(ObserveData(role=project).to_document()))
    except ClientError:
        result = None
    if result is None or not result.ok:
        return DataObservation(unobserved="the cluster did not accept the request to check it")
    try:
        condition = partial(_observed, project, last_id)
        return Connection(agent).wait(condition, within_s=within_s, every_s=FAST_POLL_S, unknown_within_s=0)
    except (ClientError, WaitFailed):
        return DataObservation(unobserved="the nodes could not check it in time")


def _observed(project: str, last_id: str, snapshot: ClusterSnapshot) -> Outcome[DataObservation]:
    state = snapshot.schedule.state_of(project)
    if state is None or state.data_check is None or state.data_check.latest.id == last_id:
        return Waiting("a check of the database schemas")
    return Done(state.data_check.latest)
