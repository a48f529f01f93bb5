"""When a wait gives up on the jobs that a project's first release starts with."""

from __future__ import annotations

import math

import msgspec

from manor.deploy.client.snapshot import ClusterSnapshot
from manor.deploy.client.timeouts import SEEN_WITHIN_S


class FirstJobs(msgspec.Struct):
    """Follows the attempts of those jobs during one wait."""

    _fewest_failures: float = math.inf  # the scheduler counts from zero for each job and each deployment

    def find_failed(self, snapshot: ClusterSnapshot, project: str) -> str | None:
        """Return the job that is due, if it is not tried again, or if a retry has failed during this wait."""
        view = snapshot.view
        state = view.schedule.partial_state_of(project)
        jobs = view.schedule.role(project).migrations[state.preparing :]
        if state.preparing_ts is None or not jobs:
            return None
        last = view.project(project).jobs[jobs[0]].last
        failed_run = last.id if last is not None and last.status != "done" else None
        is_undecided = state.preparing_run not in (None, failed_run)
        failures = state.preparing_tries - is_undecided
        self._fewest_failures = min(self._fewest_failures, failures)
        has_just_failed = failures > self._fewest_failures
        if state.preparing_errors:  # a node that lags behind may still have those of the last deployment
            return jobs[0] if has_just_failed or snapshot.waited_s >= SEEN_WITHIN_S else None
        return jobs[0] if has_just_failed and failures > 1 else None
