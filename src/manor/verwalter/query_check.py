"""Validate the PromQL in a role's declaration, for `verwalter --check` and `manor deploy`."""

from __future__ import annotations

from collections.abc import Iterator

from manor.model.declaration import Role, Scaled


def promql_problems(role: Role) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield a role's invalid queries, by option path. The daemon still loads such a file: only that query fails."""
    queries: dict[tuple[str, ...], str] = {
        ("daemons", name, "instances", "autoscale", "metric"): daemon.instances.autoscale.metric
        for name, daemon in role.daemons.items()
        if isinstance(daemon.instances, Scaled)
    }
    if role.update.health is not None:
        queries["update", "health", "metric"] = role.update.health.metric
    for path, query in queries.items():
        from manor.cantal.query_client import query_problem  # slow to import, and most roles have no query

        if problem := query_problem(query):
            yield path, f"invalid PromQL: {problem}"
