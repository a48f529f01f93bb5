"""Read a cluster's problems from any node, and format them for a terminal."""

from __future__ import annotations

import shlex
import time
from collections.abc import Mapping
from urllib.parse import urlencode

from manor.http.client import Client, ClientError, Refused
from manor.model.health.instance_history import observe
from manor.model.health.problems import find_problems
from manor.model.health.snapshot import Snapshot
from manor.model.health.usage import QUERIES, Usage
from manor.model.responses import NodeInfo, Problem, Problems, Status
from manor.model.schedule import Envelope
from manor.model.views.listings import describe_roles, list_instances


def fetch_problems(agent: Client) -> Problems:
    """Return `/v1/problems`. For a node too old to have it, compute the same here. Raises ClientError."""
    try:
        found: Problems = agent.get("/v1/problems", Problems)
    except Refused as error:
        if error.status != 404:
            raise
        snapshot = _fetch_snapshot(agent)
        return Problems(at=snapshot.now, problems=find_problems(snapshot))
    return found


def fetch_usage(agent: Client, queries: Mapping[str, str], now: int = 0) -> Usage:
    """Run instant queries through the node's proxy to cantal, up to the first that fails."""
    usage = Usage(at=now)
    for name, query in queries.items():
        path = "/cantal/api/v1/query"
        try:
            response = agent.decoded("GET", path, agent.ask("GET", f"{path}?{urlencode({'query': query})}"))
            samples = [(sample["metric"], float(sample["value"][1])) for sample in response["data"]["result"]]
        except (ClientError, KeyError, TypeError) as error:
            usage.error = str(error)
            break
        usage.add(name, samples, (node["name"] for node in response.get("missing", ())))
    return usage


def format_remedy(problem: Problem, cluster: str | None) -> str:
    """Return the remedy with its command, which gets the `--cluster` that the user has given."""
    if problem.command is None:
        return problem.remedy
    option = "" if cluster is None else f" --cluster {shlex.quote(cluster)}"
    return f"{problem.remedy} (`{problem.command}{option}`)"


def _fetch_snapshot(agent: Client) -> Snapshot:
    status: Status = agent.get("/v1/status", Status)
    nodes: dict[str, NodeInfo] = agent.get("/v1/nodes", dict[str, NodeInfo])
    responder = next((node for node in nodes.values() if node.is_self), NodeInfo())
    now = responder.report.at if responder.report is not None else int(time.time() * 1000)  # the cluster's clock
    try:
        envelope: Envelope = agent.get("/v1/schedule", Envelope)
        schedule, scheduled_at = envelope.data, envelope.timestamp
    except Refused as error:
        if error.status != 404:
            raise
        schedule, scheduled_at = None, now
    instances = list_instances(schedule or {}, nodes)
    return Snapshot(
        now=now,
        status=status,
        nodes=nodes,
        from_leader=status.leader is not None and responder.id == status.leader.id,
        schedule=schedule,
        roles=describe_roles(schedule or {}, nodes, instances),
        instances=instances,
        history=observe({}, instances, now, scheduled_at),
        usage=fetch_usage(agent, QUERIES, now),
    )
