"""Have the scheduler count `manor run JOB` as a run of that job, so that no other run overlaps with it."""

from __future__ import annotations

import math
from functools import partial

from manor.config.errors import ManorError
from manor.deploy.client.conditions.runs import run_ended
from manor.deploy.client.connection import Connection
from manor.deploy.client.snapshot import ClusterView
from manor.http.client import Client
from manor.model.actions import ActionResult, ClaimRun


class JobBusy(ManorError):
    """Another run of the job is in progress. The message says who started it."""

    def __init__(self, text: str, project: str, service: str, run_id: str, *, is_paused: bool) -> None:
        super().__init__(text)
        self.project = project
        self.service = service
        self.run_id = run_id
        self.is_paused = is_paused


def claim_run(agent: Client, view: ClusterView, project: str, service: str, node: str) -> list[str]:
    """Reserve a scheduled job, and return the options for `lithos_cmd`. Raises JobBusy, ManorError.

    There are none for any other service.
    """
    if project not in view.projects or service not in view.scheduled_jobs(project):
        return []
    result = Connection(agent).submit(ClaimRun(role=project, command=service, node=node))
    result = result or ActionResult(ok=False, error="the scheduler gave no result")
    if result.running:
        state = view.schedule.state_of(project)
        is_paused = state is not None and state.pause_of(service) is not None
        raise JobBusy(str(result.error), project, service, result.running, is_paused=is_paused)
    if not result.ok:
        remedy = f"to run it regardless, give its command: `manor run {project}/{service} COMMAND`"
        raise ManorError(f"cannot tell whether `{service}` is running: {result.error}; {remedy}")
    return [f"--job={result.message}", "--keep-result"]


def wait_for_run(agent: Client, busy: JobBusy) -> None:
    """Return once the other run has ended. Raises ManorError if the job is stopped or removed meanwhile."""
    condition = partial(run_ended, busy.project, busy.service, busy.run_id, was_paused=busy.is_paused)
    Connection(agent).wait(condition, within_s=math.inf)  # the job's own timeout ends its run
