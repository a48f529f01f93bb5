"""Run the migrations of the running release again, on data that was restored, loaded or promoted since they ran."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from manor.config.errors import visible
from manor.deploy.client import changes
from manor.deploy.client.conditions.updates import UPDATE_WITHIN_S, MigrationsOver
from manor.deploy.client.snapshot import ClusterSnapshot
from manor.deploy.client.timeouts import SLOW_POLL_S
from manor.deploy.client.wait import Done, Failed, Outcome, Waiting
from manor.deploy.deployment.execute.last_lines import process_log_lines
from manor.deploy.deployment.execute.updates import apply_action, restart_service
from manor.deploy.deployment.release import DeployFailed
from manor.deploy.deployment.session import Session
from manor.http.agent_clock import cluster_time
from manor.image_delivery.progress import end_rows, show_row
from manor.model.actions import Migrate
from manor.model.responses import RoleInfo

_CLOCK_SKEW_MS: Final = 5_000


def start_migrations(session: Session, project: str, version: str) -> None:
    """Have the leader run them, once no update is under way. Raises DeployFailed."""

    def try_to_start(snapshot: ClusterSnapshot) -> Outcome[None]:
        update = snapshot.roles.get(project, RoleInfo()).update
        try:
            with changes.attempt(project, f"the migrations of {project} continue; deploy again to follow them"):
                apply_action(session.connection, Migrate(role=project, version=version))
        except DeployFailed as refusal:
            if update is None:
                return Failed(str(refusal))
            if update.needs_operator:
                return Failed(f"{project}: its jobs wait for a stuck update; see `manor status`")
            return Waiting("the running update to finish", remedy="see `manor status`")
        return Done(None)

    session.connection.wait(
        try_to_start, within_s=UPDATE_WITHIN_S, every_s=SLOW_POLL_S, error=DeployFailed, needs_leader=False
    )


def finish_migrations(session: Session, project: str, jobs: Sequence[str]) -> None:
    """Wait for the migrations, then restart the services that have failed without them. Raises DeployFailed."""
    since_ms = int(cluster_time() * 1000) - _CLOCK_SKEW_MS
    ended = session.connection.wait(MigrationsOver(project, jobs), within_s=UPDATE_WITHIN_S, error=DeployFailed)
    if ended is None:
        return
    role, is_pending = ended
    if is_pending:
        changes.forget(project)
        raise _failure(session, project, role, jobs, since_ms)
    changes.made(project, f"the data of {project} is migrated")
    for job in jobs:
        show_row(session.display, job, "done")
    for service in sorted({*role.crash_loops, *role.given_up}):
        show_row(session.display, service, "restarting")
        restart_service(session.connection, project, service, session.note)


def _failure(session: Session, project: str, role: RoleInfo, jobs: Sequence[str], since_ms: int) -> DeployFailed:
    end_rows(session.display, {project: "failed"})
    if role.restart_error is None:
        return DeployFailed(f"{project}: a volume's content was replaced while its jobs ran; deploy again")
    lines = process_log_lines(session.connection.agent, project, role.nodes, jobs, since_ms)
    remedy = f"Fix the cause and deploy again; `manor logs {project}` shows more."
    return DeployFailed(f"{project}: the restored data is not migrated: {visible(role.restart_error)}{lines}\n{remedy}")
