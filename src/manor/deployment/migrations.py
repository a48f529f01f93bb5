"""Run the migrations of the running release again, on data that was restored, loaded or promoted since they ran."""

from __future__ import annotations

import time
from collections.abc import Sequence
from functools import partial
from typing import Final

from manor.config.errors import visible
from manor.delivery.progress import end_rows, say_detail, show_row
from manor.deployment.last_lines import process_log_lines
from manor.deployment.release import DeployFailed
from manor.deployment.services import ClusterView, role_state
from manor.deployment.session import Session
from manor.deployment.updates import SEEN_WITHIN_S, UPDATE_POLL_S, UPDATE_WITHIN_S, restart_service, send_action
from manor.model.responses import RoleInfo
from manor.model.views.migrations import pending_jobs

_POLL_S: Final = 0.5
_CLOCK_SKEW_MS: Final = 5_000


def start_migrations(session: Session, project: str, version: str) -> None:
    """Have the leader run them, once no update is under way. Raises DeployFailed."""
    deadline = time.monotonic() + UPDATE_WITHIN_S
    while True:
        update = ClusterView.fetch(session.agent).projects.get(project, RoleInfo()).update
        try:
            send_action(session.agent, project, action="migrate", version=version)
        except DeployFailed as error:
            if update is None:
                raise
            if update.paused or update.overdue or time.monotonic() > deadline:
                raise DeployFailed(f"{project}: its jobs wait for a stuck update; see `manor status`") from error
            show_row(session.display, project, "waiting for the running update to finish")
            time.sleep(UPDATE_POLL_S)
        else:
            return


def finish_migrations(session: Session, project: str, jobs: Sequence[str]) -> None:
    """Wait for the migrations, then restart the services that have failed without them. Raises DeployFailed."""
    role = _wait_for_migrations(session, project, jobs)
    if role is None:
        return
    for job in jobs:
        show_row(session.display, job, "done")
    for service in sorted({*role.crash_loops, *role.given_up}):
        show_row(session.display, service, "restarting")
        restart_service(session.agent, project, service, partial(say_detail, session.display))


def _wait_for_migrations(session: Session, project: str, jobs: Sequence[str]) -> RoleInfo | None:
    """Return the role once they have succeeded. None for a first version, whose rollout includes them."""
    since_ms = int(time.time() * 1000) - _CLOCK_SKEW_MS
    asked_at = progressed_at = time.monotonic()
    has_begun = False
    shown: set[str] = set()
    while time.monotonic() - progressed_at < UPDATE_WITHIN_S:
        view = ClusterView.fetch(session.agent)
        role = view.projects.get(project)  # a node that has just restarted lists none
        if role is not None and role.update is not None:
            has_begun = True
            for job in (job for job in jobs if job in role.jobs and role.jobs[job].running):
                progressed_at = time.monotonic()
                if job not in shown:
                    shown.add(job)
                    show_row(session.display, job, "running")
        elif role is not None:
            state = role_state(view.schedule, project)
            if state is not None and state.preparing_ts is not None:
                return None
            if not pending_jobs(view.schedule, project):
                return role
            if has_begun or time.monotonic() - asked_at > SEEN_WITHIN_S:  # the node may lag behind the leader
                raise _failure(session, project, role, jobs, since_ms)
        time.sleep(_POLL_S)
    raise DeployFailed(f"{project}: its jobs make no progress; see `manor status`, and deploy again")


def _failure(session: Session, project: str, role: RoleInfo, jobs: Sequence[str], since_ms: int) -> DeployFailed:
    end_rows(session.display, {project: "failed"})
    if role.restart_error is None:
        return DeployFailed(f"{project}: a volume's content was replaced while its jobs ran; deploy again")
    lines = process_log_lines(session.agent, project, role.nodes, jobs, since_ms)
    remedy = f"Fix the cause and deploy again; `manor logs {project}` shows more."
    return DeployFailed(f"{project}: the restored data is not migrated: {visible(role.restart_error)}{lines}\n{remedy}")
