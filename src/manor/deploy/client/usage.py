"""Query the nodes' use of CPU, memory and disk."""

from __future__ import annotations

from collections.abc import Mapping
from urllib.parse import urlencode

import msgspec

from manor.http.client import Client, ClientError
from manor.model.health.usage import Usage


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


def fetch_usage(agent: Client, queries: Mapping[str, str]) -> Usage:
    """Run instant queries through the node's proxy to cantal, up to the first that fails."""
    usage = Usage()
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
