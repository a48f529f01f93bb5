"""Compatibility with Prometheus API clients."""

from __future__ import annotations

import json
import time
import urllib.error
import urllib.parse
from collections.abc import Iterator
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from prometheus_api_client import PrometheusConnect
from prometheus_client.openmetrics.parser import text_string_to_metric_families as parse_openmetrics
from prometheus_client.parser import text_string_to_metric_families as parse_text

from manor.cantal.query_client import BlockingClient, QueryRefused
from tests.cantal.agent_runner import WITH_CONTAINERS, Agent, running
from tests.waiting import wait_until

pytestmark = pytest.mark.system


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    interval = "--interval=2000"  # a late tick then goes unnoticed for 10 s
    one = Agent(tmp_path_factory.mktemp("agent"), 1, interval, WITH_CONTAINERS)
    with running(one):
        wait_until(lambda: one.get("/v1/status")["ticks"] > 3, tolerate=OSError)
        yield one


def test_the_usual_client_library_works(agent: Agent) -> None:
    prometheus = PrometheusConnect(url=f"http://{agent.address}")
    assert prometheus.check_prometheus_connection()
    assert {"node_load1", "node_cpu_seconds_total", "container_memory_usage_bytes"} <= set(prometheus.all_metrics())
    assert {"instance", "job", "cpu"} <= set(prometheus.get_label_names())
    assert "node-1" in prometheus.get_label_values("instance")
    (up,) = prometheus.get_current_metric_value("up", {"job": "node"})
    assert up["metric"] == {"__name__": "up", "instance": "node-1", "job": "node"}
    assert up["value"][1] == "1"
    ranged = prometheus.get_metric_range_data(
        "up", start_time=datetime.now() - timedelta(seconds=20), end_time=datetime.now()
    )
    assert ranged[0]["values"]
    assert prometheus.custom_query("sum(up)")[0]["value"][1] == "1"
    assert prometheus.get_targets(state="active")["activeTargets"][0]["health"] == "up"
    assert prometheus.get_scrape_pools() == ["node"]
    end = datetime.now()
    many = prometheus.custom_query_range("up", start_time=end - timedelta(seconds=1), end_time=end, step="0.2")
    assert len(many[0]["values"]) >= 4


def test_what_grafana_asks(agent: Agent) -> None:
    assert agent.prometheus("query", query="1+1")["result"][1] == "2"
    now = time.time()
    form = urllib.parse.urlencode({"query": "up", "start": now - 1, "end": now, "step": "1"}).encode()
    headers = {"Content-Type": "application/x-www-form-urlencoded"}
    posted = json.loads(agent.raw("/api/v1/query_range", form, headers))
    assert posted["data"]["resultType"] == "matrix"
    assert agent.prometheus("labels", **{"match[]": "node_load1"}) == ["__name__", "instance", "job"]
    assert agent.prometheus("label/__name__/values", **{"match[]": 'node_load1{job="node"}'}) == ["node_load1"]
    assert agent.prometheus("label/U__instanc_65_/values") == agent.prometheus("label/instance/values") != []
    assert agent.prometheus("label/U___ffffff_/values") == []
    assert agent.prometheus("metadata", metric="node_load1")["node_load1"][0]["type"] == "gauge"
    assert agent.prometheus("metadata", metric="node_forks_total")["node_forks_total"][0]["type"] == "counter"
    assert agent.prometheus("status/buildinfo")["version"] == "3.0.0"


@pytest.mark.parametrize(
    ("path", "arguments", "status", "type_", "text"),
    [
        ("query", {}, 400, "bad_data", 'invalid parameter "query": 1:1: parse error: no expression'),
        ("query", {"query": "sum("}, 400, "bad_data", 'invalid parameter "query": 1:5: parse error: unclosed left'),
        (
            "query_range", {"query": "up", "start": 1, "end": 2, "step": 0}, 400, "bad_data",
            'invalid parameter "step": zero or negative query resolution step widths are not accepted. '
            "Try a positive integer",
        ),
        (
            "query_range", {"query": "up", "start": 2, "end": 1, "step": 1}, 400, "bad_data",
            'invalid parameter "end": end timestamp must not be before start time',
        ),
        (
            "query_range", {"query": "up", "start": 0, "end": 11_001, "step": 1}, 400, "bad_data",
            "exceeded maximum resolution of 11,000 points per timeseries. "
            "Try decreasing the query resolution (?step=XX)",
        ),
        (
            "query_range", {"query": "up[1m]", "start": 0, "end": 1, "step": 1}, 400, "bad_data",
            'invalid parameter "query": invalid expression type "range vector" for range query, '
            "must be Scalar or instant Vector",
        ),
        ("series", {}, 400, "bad_data", "no match[] parameter provided"),
        ("query", {"query": "up", "time": "soon"}, 400, "bad_data", 'cannot parse "soon" to a valid timestamp'),
        (
            "query", {"query": "node_load1 * on(job) node_cpu_seconds_total"}, 422, "execution",
            "many-to-many matching not allowed: matching labels must be unique on one side",
        ),
        ("query", {"query": "up @ 1e300"}, 400, "bad_data", "timestamp out of bounds for @ modifier"),
        ("query", {"query": "log10(Inf)"}, 400, "bad_data", "expected type vector in call to function 'log10'"),
        ("query", {"query": "up", "limit": "9" * 5000}, 400, "bad_data", "limit must be non-negative"),
        ("nonsense", {}, 404, "not_found", "no such path"),
    ],
)  # fmt: skip
def test_errors_in_prometheus_words(
    agent: Agent, path: str, arguments: dict[str, Any], status: int, type_: str, text: str
) -> None:
    with pytest.raises(urllib.error.HTTPError) as refused:
        agent.prometheus(path, **arguments)
    document = json.loads(refused.value.read())
    assert (refused.value.code, document["status"], document["errorType"]) == (status, "error", type_)
    assert text in document["error"]


def test_metrics_in_both_formats(agent: Agent) -> None:
    text = agent.raw("/metrics").decode()
    names = {sample.name for family in parse_text(text) for sample in family.samples}
    assert {"node_load1", "up", "cantal_series"} <= names
    assert "process_threads" not in names
    assert "instance=" not in text
    only = agent.raw("/metrics?match[]=process_threads").decode()
    assert {sample.name for family in parse_text(only) for sample in family.samples} == {"process_threads"}
    openmetrics = agent.raw("/metrics", headers={"Accept": "application/openmetrics-text; version=1.0.0"}).decode()
    assert openmetrics.endswith("# EOF\n")
    assert {sample.name for family in parse_openmetrics(openmetrics) for sample in family.samples} >= {"node_load1"}


def test_our_own_client(agent: Agent) -> None:
    with BlockingClient(f"http://{agent.address}") as cantal:
        assert cantal.query("vector(1.5) + 1") == [({}, 2.5)]
        (labels, value), *rest = cantal.query('up{job="node"}')
        assert (labels["instance"], value, rest) == ("node-1", 1.0, [])
        now = time.time()
        (series,) = cantal.query_range('up{job="node"}', now - 1, now, 0.2)
        assert [value for _, value in series[1]] == [1.0] * len(series[1])
        assert len(series[1]) >= 4
        assert cantal.peers().peers == ()
        assert cantal.status()["name"] == "node-1"
        with pytest.raises(QueryRefused, match="unclosed") as refused:
            cantal.query("sum(")
        assert refused.value.type == "bad_data"


def test_queries_that_would_end_or_stop_an_agent(agent: Agent, tmp_path: Path) -> None:
    deep, long = "(" * 10_000 + "1" + ")" * 10_000, "sum(" * 600 + "up" + ")" * 600
    for query in (deep, long, "a[1e300]"):
        with pytest.raises(urllib.error.HTTPError, match="400"):
            form = urllib.parse.urlencode({"query": query}).encode()
            agent.raw("/api/v1/query", form, {"Content-Type": "application/x-www-form-urlencoded"})
    with pytest.raises(urllib.error.HTTPError, match="422"):
        agent.prometheus("query", query='max_over_time({__name__=~".+"}[1h:1ms])')
    assert agent.values('up{job="node"}')


def test_status_and_discovery_endpoints(agent):
    assert agent.prometheus("format_query", query="sum(rate(a[5m]))by(b)") == "sum by (b) (rate(a[5m]))"
    assert agent.prometheus("query_exemplars", query="up") == []
    assert agent.prometheus("status/flags")["port"] == str(agent.port)
    assert "scrape_interval: " in agent.prometheus("status/config")["yaml"]
    assert agent.prometheus("status/runtimeinfo")["storageRetention"] == "1h"
    (largest,) = agent.prometheus("status/tsdb", limit=1)["seriesCountByLabelValuePair"]
    assert largest["name"] == "instance=node-1"
    (found,) = agent.prometheus("targets/metadata", metric="node_forks_total", match_target='{job="node"}')
    assert (found["type"], found["target"]) == ("counter", {"job": "node", "instance": "node-1"})
    assert agent.prometheus("targets/metadata", match_target='{job="other"}') == []
    assert wait_until(lambda: agent.raw("/federate?match[]=up"), tolerate=OSError).endswith(
        b'up{instance="node-1",job="node"} 1\n'
    )
    assert wait_until(lambda: agent.raw("/-/ready"), tolerate=OSError) == b"cantal is Ready.\n"
    with pytest.raises(urllib.error.HTTPError, match="404"):
        agent.raw("/-/nothing")
