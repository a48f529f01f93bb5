"""Wait for the jobs on a volume before its services are stopped, which would otherwise be down until those end."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from functools import partial
from typing import Final

from manor.deploy.client import changes
from manor.deploy.client.connection import Connection
from manor.deploy.client.snapshot import ClusterSnapshot
from manor.deploy.client.timeouts import REPORT_ARRIVES_WITHIN_S
from manor.deploy.client.wait import Done, Failed, Outcome, Waiting
from manor.deploy.deployment.runs.one_off import runs_on_volumes
from manor.http.client import Client
from manor.model.volumes.node_copies import shared_name

JOB_ENDS_WITHIN_S: Final = 300.0


def await_runs(agent: Client, volumes: Collection[str], say: Callable[[str], None]) -> None:
    """Return once no job or one-off container mounts these volumes. Raises ManorError if one stays."""
    Connection(agent, say).wait(partial(runs_ended, volumes), within_s=math.inf)


def runs_ended(volumes: Collection[str], snapshot: ClusterSnapshot) -> Outcome[None]:
    view = snapshot.view
    mounted = set(map(shared_name, volumes))
    by_hand = runs_on_volumes(view, mounted)
    runs = by_hand or runs_on_volumes(view, mounted, with_jobs=True)
    if not runs:
        return Done(None)
    project, _, name = runs[0].partition("/")
    kind = "one-off container" if by_hand else "job"
    limit_s = REPORT_ARRIVES_WITHIN_S if by_hand else JOB_ENDS_WITHIN_S
    if snapshot.waited_s >= limit_s:
        remedy = f"wait for it, or run `manor stop -p {project} {name}`"
        return Failed(f"the {kind} {name} uses the data, so {changes.unchanged()}; {remedy}")
    nodes = [pin.host for key, pin in view.schedule.all_pins.items() if key in volumes]
    return Waiting(f"the {kind} {name}, which uses the data", nodes)
