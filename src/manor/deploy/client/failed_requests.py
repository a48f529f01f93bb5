"""Tell the user how many requests the ingress has failed during a command, and why."""

from __future__ import annotations

import contextlib
import math
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from typing import Final

from manor.config.errors import ManorError, visible
from manor.deploy.client.connection import Connection
from manor.deploy.client.snapshot import ClusterSnapshot
from manor.deploy.client.wait import Done, Outcome, Say, Waiting
from manor.model.ingress.failures import Cause
from manor.model.responses import NodeInfo

_NODES: Final = "/v1/nodes?brief=1"
_REPORTED_WITHIN_S: Final = 3.0  # nginx buffers its log, and each node reports its counts once a second
_REASONS: Final[Mapping[str, str]] = {
    Cause.REFUSED: "found no ready instance",
    Cause.CLOSED: "were cut off as their instance crashed or stopped (`stop_grace_period` gives long ones more time)",
    Cause.TIMEOUT: "got no response in time",
    Cause.PAUSE_EXPIRED: "waited for a new instance until `update.max-wait` ran out",
    Cause.PAUSE_FULL: "found too many others waiting for a new instance",
}

_Counts = dict[tuple[str, str, str], int]  # by node, service and cause


@contextlib.contextmanager
def warning_of_failed_requests(connection: Connection, projects: Collection[str], warn: Say) -> Iterator[None]:
    """Warn of the requests to these projects that have failed during the block, also if the block fails."""
    before = connection.get(_NODES, dict[str, NodeInfo])
    try:
        yield
    except Exception:
        _warn_of_new(connection, projects, before, warn)
        raise
    _warn_of_new(connection, projects, before, warn)


def _warn_of_new(connection: Connection, projects: Collection[str], before: Mapping[str, NodeInfo], warn: Say) -> None:
    def all_reported(snapshot: ClusterSnapshot) -> Outcome[dict[str, Counter[str]]]:
        if snapshot.waited_s < _REPORTED_WITHIN_S:
            return Waiting("the count of failed requests")
        return Done(_new_failures(projects, before, snapshot.brief_nodes))

    failures: dict[str, Counter[str]] = {}
    with contextlib.suppress(ManorError):  # the command's own result matters more
        failures = _new_failures(projects, before, connection.agent.get(_NODES, dict[str, NodeInfo]))
        if failures:
            failures = connection.wait(all_reported, within_s=math.inf, unknown_within_s=_REPORTED_WITHIN_S)
    for service, causes in sorted(failures.items()):
        reasons = "; ".join(f"{count} {_REASONS.get(cause, cause)}" for cause, count in causes.most_common())
        requests = "1 request" if causes.total() == 1 else f"{causes.total()} requests"
        warn(visible(f"{service}: {requests} failed meanwhile: {reasons}"))


def _new_failures(
    projects: Collection[str], before: Mapping[str, NodeInfo], after: Mapping[str, NodeInfo]
) -> dict[str, Counter[str]]:
    """Count by service and cause. A node that had not reported before has counts of unknown age."""
    earlier = _counts(before)
    failures: dict[str, Counter[str]] = {}
    for (node, service, cause), count in _counts(after).items():
        if service.partition("/")[0] not in projects or node not in before or before[node].report is None:
            continue
        old = earlier.get((node, service, cause), 0)
        # A lower count is that of a restarted ingress.
        if new := count - old if count >= old else count:
            failures.setdefault(service, Counter())[cause] += new
    return failures


def _counts(nodes: Mapping[str, NodeInfo]) -> _Counts:
    statuses = {name: node.report.ingress for name, node in nodes.items() if node.report and node.report.ingress}
    return {
        (name, service, cause): count
        for name, status in statuses.items()
        for service, causes in status.failed_requests.items()
        for cause, count in causes.items()
    }
