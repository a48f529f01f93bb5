"""Wait for the jobs on a volume before its services are stopped, which would otherwise be down until those end."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection
from typing import Final

from manor.config.errors import ManorError
from manor.deployment.one_off import runs_on_volumes
from manor.deployment.services import ClusterView
from manor.http.client import Client

JOB_ENDS_WITHIN_S: Final = 300.0
_RUN_REPORTED_WITHIN_S: Final = 10.0  # one that has just ended is still reported
_POLL_S: Final = 0.25


def await_runs(agent: Client, volumes: Collection[str], say: Callable[[str], None]) -> None:
    """Return once no job or one-off container mounts these volumes. Raises ManorError if one stays."""
    began_at = time.monotonic()
    announced = None
    while True:
        view = ClusterView.fetch(agent)
        by_hand = runs_on_volumes(view, volumes)
        runs = by_hand or runs_on_volumes(view, volumes, with_jobs=True)
        if not runs:
            return
        project, _, name = runs[0].partition("/")
        kind = "one-off container" if by_hand else "job"
        limit_s = _RUN_REPORTED_WITHIN_S if by_hand else JOB_ENDS_WITHIN_S
        if time.monotonic() - began_at > limit_s:
            remedy = f"wait for it, or run `manor stop -p {project} {name}`"
            raise ManorError(f"the {kind} {name} uses the data, so nothing was changed; {remedy}")
        if name != announced and not by_hand:
            announced = name
            say(f"waiting for the job {name}, which uses the data; the services keep running")
        time.sleep(_POLL_S)
