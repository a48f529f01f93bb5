"""Gather on the client what a node judges its health by."""

from __future__ import annotations

import time
from collections.abc import Mapping
from urllib.parse import urlencode

import msgspec

from manor.http.client import Client, ClientError, Refused
from manor.model.health.instance_history import observe
from manor.model.health.snapshot import HealthSnapshot
from manor.model.health.usage import QUERIES, Usage
from manor.model.responses import NodeInfo, Status
from manor.model.schedule_parts import Schedule, ScheduleResponse
from manor.model.views.listings import describe_roles, list_instances


class _Sample(msgspec.Struct):
    metric: dict[str, str]
    value: tuple[float, str]


class _Vector(msgspec.Struct):
    result: list[_Sample]


class _MissingNode(msgspec.Struct):
    name: str


class _QueryResponse(msgspec.Struct):
    data: _Vector
    missing: list[_MissingNode] = []


def fetch_usage(agent: Client, queries: Mapping[str, str], now: int = 0) -> Usage:
    """Run instant queries through the node's proxy to cantal, up to the first that fails."""
    usage = Usage(at=now)
    for name, query in queries.items():
        path = "/cantal/api/v1/query"
        try:
            answer = agent.ask("GET", f"{path}?{urlencode({'query': query})}")
            response = agent.decoded("GET", path, answer, _QueryResponse)
        except ClientError as error:
            usage.error = str(error)
            break
        samples = [(sample.metric, float(sample.value[1])) for sample in response.data.result]
        usage.add(name, samples, (node.name for node in response.missing))
    return usage


def fetch_snapshot(agent: Client) -> HealthSnapshot:
    status = agent.get("/v1/status", Status)
    nodes = agent.get("/v1/nodes", dict[str, NodeInfo])
    responder = next((node for node in nodes.values() if node.is_self), NodeInfo())
    now = responder.report.at if responder.report is not None else int(time.time() * 1000)  # the cluster's clock
    try:
        response = agent.get("/v1/schedule", ScheduleResponse)
        schedule, scheduled_at = response.schedule, response.timestamp
    except Refused as error:
        if error.status != 404:
            raise
        schedule, scheduled_at = None, now
    instances = list_instances(schedule or Schedule(), nodes)
    return HealthSnapshot(
        now=now,
        status=status,
        nodes=nodes,
        from_leader=status.leader is not None and responder.id == status.leader.id,
        schedule=schedule,
        roles=describe_roles(schedule or Schedule(), nodes, instances),
        instances=instances,
        history=observe({}, instances, now, scheduled_at),
        usage=fetch_usage(agent, QUERIES, now),
    )
