"""Link the problems that are one incident, so that people read and count it once. Pure.

The checks are independent: a crash loop also leaves instances unready and fails requests. Every problem stays in the
list, because programs and alert rules look for their kinds. One leads its incident, and the others name it in
`part_of`. There are two sorts of incidents:

1. The loss of nodes, with whatever waits for them or began to fail when they died.
2. The failures of one role's services, with the rollback that they caused.

The lead is never less severe than its parts. A link is a judgement and may be wrong, so a part keeps its message and
its remedy on display, unless another problem of the same service makes it redundant.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Final

from msgspec.structs import replace

from manor.model.health.snapshot import HealthSnapshot
from manor.model.responses import Kind, Problem

# Events this close together count as cause and effect.
_COINCIDENCE_MS: Final = 120_000

_NODE_LOSS: Final = (Kind.NO_LEADER, Kind.MINORITY, Kind.NODE_DEAD)
_CAUSES: Final = (Kind.UNPLACEABLE, Kind.RELEASE_WORSE, Kind.UPDATE_STUCK, Kind.CRASH_LOOP)
_SYMPTOMS: Final = (Kind.NOT_READY, Kind.REQUESTS_FAILING)

# Of equally severe problems, the one that comes first here leads.
_RANKS: Final[dict[str, int]] = {
    kind: rank for rank, kind in enumerate((*_NODE_LOSS, *_CAUSES, Kind.UPDATE_ROLLED_BACK, *_SYMPTOMS))
}
_IMPLIED_BY: Final[dict[str, tuple[Kind, ...]]] = {
    Kind.NOT_READY: (Kind.UPDATE_STUCK, Kind.CRASH_LOOP),
    Kind.REQUESTS_FAILING: (*_CAUSES, Kind.NOT_READY),
}


def link_incidents(snapshot: HealthSnapshot, problems: Sequence[Problem]) -> list[Problem]:
    """Return the problems in the same order, with `part_of` and `is_redundant` set."""
    linked = {}
    for incident in filter(None, _find_incidents(snapshot, problems)):
        lead, *parts = sorted(incident, key=_rank)
        critical = {problem.key for problem in incident if problem.severity == "critical"}
        for part in parts:
            is_redundant = any(replace(part.key, kind=kind) in critical for kind in _IMPLIED_BY.get(part.kind, ()))
            linked[id(part)] = replace(part, part_of=lead.key, is_redundant=is_redundant)
    return [linked.get(id(problem), problem) for problem in problems]


def _rank(problem: Problem) -> tuple[bool, int]:
    return problem.severity != "critical", _RANKS.get(problem.kind, len(_RANKS))


def _find_incidents(snapshot: HealthSnapshot, problems: Sequence[Problem]) -> Iterator[list[Problem]]:
    """Yield disjoint groups of problems. Some may be empty."""
    dead = {host for host, node in snapshot.nodes.items() if node.state == "dead"}
    node_loss = []
    by_role = defaultdict[str, list[Problem]](list)
    for problem in problems:
        if problem.kind in _NODE_LOSS or _waits_for_nodes(snapshot, problem, dead):
            node_loss.append(problem)
        elif problem.role is not None:
            by_role[problem.role].append(problem)

    deaths = list(filter(None, (snapshot.scheduled.cluster.died.get(host) for host in dead)))
    stranded = {problem.role for problem in node_loss if problem.kind == Kind.UNPLACEABLE}
    for role, own in by_role.items():
        failures = [problem for problem in own if problem.kind in (*_CAUSES, *_SYMPTOMS)]
        began_at = min((problem.since for problem in failures), default=snapshot.now)
        for rollback in (problem for problem in own if problem.kind == Kind.UPDATE_ROLLED_BACK):
            migrations = [problem for problem in own if _is_failed_migration(snapshot, problem, rollback)]
            if failures and rollback.since >= began_at - _COINCIDENCE_MS:
                failures += [rollback, *migrations]
            else:
                yield [rollback, *migrations]
        if failures and _follows_death(min(failures, key=_rank), deaths, is_stranded=role in stranded):
            node_loss += failures
        else:
            yield failures
    yield node_loss


def _waits_for_nodes(snapshot: HealthSnapshot, problem: Problem, hosts: set[str]) -> bool:
    """Return whether the problem is known to come from the absence of these nodes."""
    if problem.kind in (Kind.STORAGE_UNAVAILABLE, Kind.STORAGE_DEGRADED, Kind.BACKUP_LATE):
        return bool(problem.nodes) and hosts.issuperset(problem.nodes)
    role = snapshot.roles.get(problem.role or "")
    if role is None or problem.subject is None:
        return False
    match problem.kind:
        case Kind.UNPLACEABLE:
            wait = role.volume_waits.get(problem.subject)
            return wait is not None and wait.node in hosts
        case Kind.JOB_FAILED:
            return role.jobs[problem.subject].waits_for_node in hosts
        case Kind.UPDATE_ROLLED_BACK:
            return not hosts.isdisjoint(role.failed_versions[problem.subject].dead_nodes or ())
    return False


def _is_failed_migration(snapshot: HealthSnapshot, problem: Problem, rollback: Problem) -> bool:
    """Return whether the problem is of a job without a schedule that failed when the release was rolled back."""
    if problem.kind != Kind.JOB_FAILED or problem.role is None or problem.subject is None or rollback.subject is None:
        return False
    job = snapshot.roles[problem.role].jobs[problem.subject]
    return job.schedule is None and abs(problem.since - rollback.since) <= _COINCIDENCE_MS


def _follows_death(lead: Problem, deaths: Sequence[int], *, is_stranded: bool) -> bool:
    """Return whether a node's death explains a role's failures.

    A stranded role has a volume on the dead node, so its other services may fail in any way and at any later time.
    Any other role only lacks instances until they have moved.
    """
    if is_stranded and lead.kind != Kind.RELEASE_WORSE:
        return lead.since >= min(deaths, default=0) - _COINCIDENCE_MS
    coincides = any(abs(lead.since - died_at) <= _COINCIDENCE_MS for died_at in deaths)
    return coincides and lead.kind in (Kind.UNPLACEABLE, *_SYMPTOMS)
