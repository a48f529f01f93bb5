"""Compute the cluster's problems from a snapshot. Pure. `docs/reference/problems.md` lists the kinds."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from msgspec.structs import replace

from manor.model.health.backup_checks import check_backups
from manor.model.health.certificate_checks import check_certificates
from manor.model.health.clock_checks import check_clocks
from manor.model.health.incidents import link_incidents
from manor.model.health.network_checks import check_networks
from manor.model.health.node_checks import check_cluster, check_nodes
from manor.model.health.role_checks import check_roles
from manor.model.health.snapshot import HealthSnapshot
from manor.model.health.storage_checks import check_storage
from manor.model.health.traffic_checks import check_traffic
from manor.model.health.volume_checks import check_volumes
from manor.model.ingress.routes import Route
from manor.model.responses import Kind, Problem

_ORDER: Final = {kind.value: place for place, kind in enumerate(Kind)}


def find_problems(snapshot: HealthSnapshot, previous: Iterable[Problem] = ()) -> list[Problem]:
    """Return all problems, critical ones first. One that is also in `previous` keeps its start time."""
    found = [*check_clocks(snapshot), *check_cluster(snapshot)]
    if snapshot.from_leader:
        found += [
            *check_nodes(snapshot),
            *check_networks(snapshot),
            *check_storage(snapshot),
            *check_volumes(snapshot),
            *check_roles(snapshot),
            *check_traffic(snapshot),
            *check_backups(snapshot),
            *check_certificates(snapshot),
        ]
    started = {problem.key: problem.since for problem in previous if problem.since <= snapshot.now}
    found = [replace(problem, since=started.get(problem.key, problem.since)) for problem in found]
    if any(problem.role for problem in found):
        routes = snapshot.scheduled.routes
        found = [replace(problem, domains=_domains(problem, routes)) for problem in found]
    return sorted(
        link_incidents(snapshot, found),
        key=lambda problem: (
            problem.severity != "critical",
            (problem.kind, problem.severity) != (Kind.CLOCK_SKEW, "critical"),  # the others may be its symptoms
            _ORDER[problem.kind],
            problem.role or "",
            problem.subject or "",
        ),
    )


def _domains(problem: Problem, routes: Sequence[Route]) -> list[str]:
    of_role = [route for route in routes if route.domain and route.role == problem.role]
    of_subject = [route for route in of_role if problem.subject in (route.service.partition("/")[2], route.domain)]
    return sorted({route.domain for route in of_subject or of_role if route.domain})
