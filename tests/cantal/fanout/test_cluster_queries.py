"""Distributed queries return the same results as one engine that holds all series."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import aiohttp
import numpy as np
import pytest

from manor.cantal import api, prometheus_api
from manor.cantal.compression import pack
from manor.cantal.fanout import cluster as asking
from manor.cantal.fanout.cluster import ClusterResult, Member
from manor.cantal.fanout.messages import (
    PATH,
    DecodedResponse,
    Missing,
    NodeRequest,
    NodeResponse,
    QueryPart,
    Table,
    encode,
)
from manor.cantal.fanout.node import execute_request as answer_of
from manor.cantal.prometheus_api import PrometheusApi
from manor.cantal.promql.arrays import Floats, Labels, Vector
from manor.cantal.promql.diagnostics import QueryFailed
from manor.cantal.promql.engine import Evaluation, Steps
from manor.cantal.promql.syntax import parse
from manor.cantal.store.series import labels_of
from manor.cantal.store.store import Store
from manor.http.trust.keys import ClusterKeys
from manor.http.trust.requests import sign
from tests.cantal.fanout.cluster_of_stores import INTERVAL_MS, Node, cluster_of, filled

TICKS = 150
KEY = "ab" * 32

QUERIES = """
    x
    x{job="a"}
    x offset 20s
    x @ end()
    -x
    x * 2
    2 / x
    x > 500
    x > bool 500
    x[10s]
    rate(x[1m])
    increase(x[1m])
    irate(x[10s])
    deriv(g[1m])
    predict_linear(g[1m], 60)
    changes(g[1m])
    resets(x[5m])
    sum_over_time(g[1m])
    quantile_over_time(0.9, g[1m])
    last_over_time(g[10s])
    max_over_time(rate(x[10s])[1m:10s])
    sum(x)
    sum by (job) (x)
    sum by (instance) (x)
    sum without (job) (x)
    sum without (instance) (x)
    sum without (instance, job) (rate(x[10s]))
    avg(g)
    avg by (job) (g)
    avg without (instance) (g)
    avg by (instance) (g)
    min(g)
    max by (job) (g)
    count(x)
    count by (job) (x > 300)
    group by (job) (x)
    topk(3, x)
    topk by (job) (2, x)
    bottomk(3, g)
    topk(2, sum by (instance) (x))
    quantile(0.5, x)
    quantile by (job) (0.9, g)
    stddev(g)
    stdvar by (job) (g)
    count_values("v", round(g / 100))
    x + g
    x + on (instance, job, n) g
    x + ignoring (n) group_left sum by (instance, job) (g)
    x / on (job) group_left sum by (job) (x)
    x / scalar(sum(x))
    x / ignoring (instance, n) group_left sum by (job) (x)
    x and on (job) g > 400
    x or g
    x unless on (instance) x > 300
    x and x{job="a"}
    sum(x) / sum(g)
    sum(rate(x[1m])) by (job) / sum(g) by (job)
    sum(x) + 1
    scalar(sum(x)) * 2
    vector(scalar(x{job="a",n="0",instance="alpha"}))
    absent(x)
    absent(nothing{job="a"})
    absent_over_time(x[1m])
    absent_over_time(nothing[1m])
    abs(g - 500)
    clamp(g, 300, 600)
    round(g, 10)
    timestamp(x)
    timestamp(sum(x))
    hour()
    minute(x)
    time() - timestamp(x)
    sort(x)
    sort_desc(sum by (job) (x))
    label_replace(x, "place", "$1", "instance", "(.).*")
    sum by (place) (label_replace(x, "place", "$1", "instance", "(.).*"))
    label_replace(x, "instance", "all-$1", "instance", "(.*)")
    label_join(x, "both", "-", "job", "n")
    label_join(x, "instance", "-", "job", "n", "instance")
    histogram_quantile(0.9, h_bucket)
    histogram_quantile(0.9, sum by (le) (rate(h_bucket[1m])))
    histogram_quantile(0.5, sum by (le, instance) (h_bucket))
    histogram_fraction(0, 2, sum by (le) (h_bucket))
    max_over_time(sum(x)[1m:10s])
    avg_over_time(sum by (job) (rate(x[10s]))[1m:10s])
    rate(sum(x)[1m:2s])
    sum_over_time(topk(1, g)[1m:10s])
    sum(sum by (instance) (x))
    max(sum by (job) (x))
    count(count by (instance) (x))
    sum(x) > 100
    sum(x > 10000)
    sum(nothing)
    x{instance="alpha"}
    sum(x{instance=~"alpha|beta"})
    sum(x{instance!="alpha"})
    1 + 2
    vector(1)
    "text"
    sum(x offset 10s) - sum(x)
    sum(x @ start())
    {__name__=~"x|g"}
    sum by (__name__) ({__name__=~"x|g"})
""".strip().splitlines()


@pytest.fixture(autouse=True)
def patience(monkeypatch: pytest.MonkeyPatch) -> None:
    """All nodes run in this process: on a busy machine 3 s are not enough for an answer."""
    monkeypatch.setattr(asking, "ANSWER_WITHIN_S", 60.0)
    monkeypatch.setattr(asking, "CONNECT_WITHIN_S", 60.0)


def made_up(names: list[str]) -> tuple[dict[str, Store], Store, int]:
    """Random counters, levels and histograms on each node, and all of them in one store."""
    rng = np.random.default_rng(5)
    end = int(time.time()) // 2 * 2 * 1000
    times = [end - (TICKS - 1 - tick) * INTERVAL_MS for tick in range(TICKS)]
    stores: dict[str, Store] = {}
    everything: list[Labels] = []
    every_value: list[Floats] = []
    for name in names:
        jobs = [(job, str(n)) for job in "ab" for n in range(3)]
        series = [labels_of("x", instance=name, job=job, n=n) for job, n in jobs]
        series += [labels_of("g", instance=name, job=job, n=n) for job, n in jobs]
        series += [labels_of("h_bucket", instance=name, le=le) for le in ("1", "2", "4", "+Inf")]
        counters = np.cumsum(rng.integers(0, 20, (6, TICKS)), axis=1).astype(float)
        counters[0, TICKS // 2 :] -= counters[0, TICKS // 2]  # it began anew
        levels = rng.random((6, TICKS)) * 1000
        levels[1, rng.random(TICKS) < 0.2] = np.nan
        buckets = np.cumsum(np.cumsum(rng.integers(0, 9, (4, TICKS)), axis=1), axis=0).astype(float)
        values = np.concatenate([counters, levels, buckets])
        stores[name] = filled(series, values, times)
        everything += series
        every_value.append(values)
    return stores, filled(everything, np.concatenate(every_value), times), end


def plain(value: object) -> object:
    """In an order of its own, with numbers that can be compared."""
    if isinstance(value, Vector):
        rows = zip(value.labels, value.values, value.present, strict=True)
        return sorted(
            (labels, np.where(present, numbers, 0).tolist(), present.tolist()) for labels, numbers, present in rows
        )
    if isinstance(value, tuple):
        found = []
        labels = iter(value[0])
        for block in value[1]:
            for row, numbers in enumerate(block.values):
                here = slice(None) if block.present is None else block.present[row]
                found.append((next(labels), block.times[here].tolist(), numbers[here].tolist()))
        return sorted(found)
    return value.tolist() if isinstance(value, np.ndarray) else value


def assert_alike(got: object, expected: object, query: str) -> None:
    if isinstance(expected, float):
        assert got == pytest.approx(expected, rel=1e-9, nan_ok=True), query
    elif isinstance(expected, list | tuple):
        assert isinstance(got, list | tuple)
        assert len(got) == len(expected), (query, got, expected)
        for one, other in zip(got, expected, strict=True):
            assert_alike(one, other, query)
    else:
        assert got == expected, query


@pytest.mark.slow
def test_every_node_answers_as_one_engine_with_all_series_would() -> None:
    stores, whole, end = made_up(["alpha", "beta", "gamma", "delta"])
    assert len(QUERIES) >= 100

    async def ask_all() -> None:
        async with cluster_of(stores, KEY) as nodes:
            for number, query in enumerate(QUERIES):
                expression = parse(query.strip())
                for steps in (Steps(end, end), Steps(end - 60_000, end, 20_000)):
                    if "[10s]" in query[-6:] and steps.end > steps.start and query.strip() == "x[10s]":
                        continue
                    expected = Evaluation(whole.view(), steps, subquery_step_ms=INTERVAL_MS).answer(expression)
                    for node in nodes if number % 10 == 0 else [nodes[number % 4]]:
                        outcome = await node.cluster.query(expression, steps, timeout_s=100)
                        assert outcome.missing == []
                        assert_alike(plain(outcome.answer.value), plain(expected.value), f"{query} on {node.name}")

    asyncio.run(ask_all())


@pytest.mark.parametrize(("age_s", "is_skew"), [(3, False), (90, True), (-90, True)])
def test_a_delayed_request_is_not_taken_for_clock_skew(age_s, is_skew):
    stores, _, end = made_up(["alpha"])

    async def ask():
        async with cluster_of(stores, KEY) as (node,):
            sent = int((time.time() - age_s) * 1000)
            parts = (QueryPart("x", end, end, 1),)
            return await node.cluster.answer(NodeRequest(kind="steps", parts=parts, now=sent, time_left=40_000))

    assert any("the clock of alpha differs" in text for text in asyncio.run(ask()).warnings) == is_skew


def test_a_strange_old_or_repeated_question_is_refused_and_a_good_one_shows_nothing() -> None:
    stores, _, end = made_up(["alpha", "beta"])
    keys = ClusterKeys.parse(KEY, "key").purpose("peer")
    strange = ClusterKeys.parse("cd" * 32, "key").purpose("peer")
    body = encode(NodeRequest(kind="steps", parts=(QueryPart("x", end, end, 1),), now=int(time.time() * 1000)))

    async def ask() -> None:
        async with cluster_of(stores, KEY) as nodes, aiohttp.ClientSession() as session:
            node = nodes[0]

            async def post(header: str | None) -> tuple[int, bytes]:
                headers = {"Authorization": header} if header is not None else {}
                url = f"http://127.0.0.1:{node.running.port}{PATH}"
                async with session.post(url, data=body, headers=headers) as answer:
                    return answer.status, await answer.read()

            def signed(keys_: object = keys, now: float = time.time(), to: str = node.id) -> str:
                return sign(keys_, method="POST", path=PATH, body=body, node_id="ff", to=to, now=now)  # type: ignore[arg-type]

            good = signed()
            status, content = await post(good)
            assert status == 200
            assert b"instance" not in content
            assert b"alpha" not in content
            assert b"instance" in keys.open(bytes.fromhex(good.split(":")[1]), content)
            refused = {
                "replayed": good,
                "wrong signature": signed(strange),
                "by our clock": signed(now=time.time() - 120),
                "signed for": signed(to="00"),
            }
            for reason, header in refused.items():
                status, content = await post(header)
                assert (status, reason in content.decode()) == (401, True), content
            assert (await post(None))[0] == 401

    asyncio.run(ask())


def test_missing_nodes_are_named_and_relays_change_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    stores, whole, end = made_up([f"node{number}" for number in range(9)])
    monkeypatch.setattr("manor.cantal.fanout.cluster.DIRECT_MAX", 4)
    expression, steps = parse("sum(x)"), Steps(end, end)
    expected = Evaluation(whole.view(), steps, subquery_step_ms=INTERVAL_MS).answer(expression).value

    async def ask() -> None:
        async with cluster_of(stores) as nodes:
            first, last = nodes[0], nodes[-1]
            assert_alike(plain((await _asked(first, "sum(x)", steps)).answer.value), plain(expected), "relayed")
            await last.running.close()
            outcome = await _asked(first, "sum(x)", steps)
            assert [one.name for one in outcome.missing] == ["node8"]
            assert "unreachable" in outcome.missing[0].reason
            outcome = await _asked(first, 'sum(x{instance="node1"})', steps)
            assert outcome.missing == []

    asyncio.run(ask())


def test_answers_are_written_in_other_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """A large one takes a tenth of a second; on the event loop gossip would miss its deadlines."""
    writers: list[threading.Thread] = []

    def noted(write: Callable[..., bytes], *given: object) -> bytes:
        writers.append(threading.current_thread())
        return write(*given)

    monkeypatch.setattr(prometheus_api, "INLINE_VALUES_MAX", 0)
    for module, name in ((api, "encode"), (prometheus_api, "encode_result"), (prometheus_api, "success")):
        monkeypatch.setattr(module, name, partial(noted, getattr(module, name)))
    stores, _, end = made_up(["alpha", "beta"])

    async def ask() -> None:
        async with cluster_of(stores) as nodes:
            asked = PrometheusApi(nodes[0].cluster, query_timeout_s=lambda: 100.0, now_ms=lambda: end)
            assert b"beta" in await asked.query({"query": ["x"]}, {})
            assert b"beta" in await asked.label_values({}, {"name": "instance"})
            assert b"success" in await asked.metadata({}, {})

    asyncio.run(ask())
    assert len(writers) == 6  # of the other node's share, and of the whole
    assert threading.main_thread() not in writers


def test_who_has_not_answered_is_not_asked() -> None:
    stores, _, end = made_up(["alpha", "beta"])

    async def ask() -> None:
        async with cluster_of(stores) as nodes:
            nodes[0].members[0] = nodes[0].members[0]._replace(address="")
            (missing,) = (await _asked(nodes[0], "sum(x)", Steps(end, end))).missing
            assert missing.reason == "has not answered this node yet"

    asyncio.run(ask())


@pytest.mark.parametrize(
    "answer",
    [
        NodeResponse(),
        NodeResponse(parts=((),)),
        NodeResponse(parts=((Table(("a", "b"), ((0, 1),), b"", b"nonsense"),),)),
        NodeResponse(parts=((Table(("a", "b"), ((0, 1), (0,)), b"", pack(np.ones((2, 1)), None)),),)),
        NodeResponse(parts=((Table(("a", "b"), ((0, 9),), b"", pack(np.ones((1, 1)), None)),),)),
        NodeResponse(parts=((Table(("a", "b"), ((0, 1),), b"", pack(np.ones((1, 2)), None), (1,)),),)),
        NodeResponse(data=[5]),
        NodeResponse(error=("timeout", "it had too much to do")),
    ],
)
@pytest.mark.parametrize("what", ["sum(x)", "x[10s]", "names", "metadata"])
def test_a_node_that_answers_nonsense_costs_only_its_own_data(
    monkeypatch: pytest.MonkeyPatch, answer: NodeResponse, what: str
) -> None:
    stores, _, end = made_up(["alpha", "beta"])

    async def nonsense(_: NodeRequest) -> NodeResponse:
        return answer

    async def ask() -> bytes:
        async with cluster_of(stores) as (one, other):
            monkeypatch.setattr(other.cluster, "answer", nonsense)
            asked = PrometheusApi(one.cluster, query_timeout_s=lambda: 100.0, now_ms=lambda: end)
            if what == "names":
                return await asked.labels({}, {})
            return await (asked.metadata({}, {}) if what == "metadata" else asked.query({"query": [what]}, {}))

    shown = asyncio.run(ask())
    assert b'"success"' in shown
    if what != "x[10s]" or answer.parts != ((),):  # no series are an answer, too
        assert b"missing 1 of 2 nodes: beta" in shown


def test_nobody_can_send_a_question_elsewhere() -> None:
    """Without a cluster key anybody may be a member; he must not have us talk to whoever else we can reach."""
    stores, _, end = made_up(["alpha", "beta"])
    asked: list[bytes] = []

    async def redirect(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        asked.append((await reader.readline()).split()[1])
        writer.write(b"HTTP/1.1 307 There\r\nLocation: /private\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
        writer.close()

    async def ask() -> list[Missing]:
        server = await asyncio.start_server(redirect, "127.0.0.1", 0)
        async with server, cluster_of(stores) as nodes:
            port = server.sockets[0].getsockname()[1]
            nodes[0].members[0] = nodes[0].members[0]._replace(address=f"127.0.0.1:{port}")
            return (await _asked(nodes[0], "sum(x)", Steps(end, end))).missing

    (missing,) = asyncio.run(ask())
    assert "status 307" in missing.reason
    assert asked == [PATH.encode()]


def test_a_node_that_has_no_time_says_so_and_is_no_bug(caplog: pytest.LogCaptureFixture) -> None:
    stores, _, _ = made_up(["alpha"])

    async def ask() -> int:
        async with cluster_of(stores) as (node,), aiohttp.ClientSession() as session:
            node.cluster._worker._free = asyncio.Semaphore(0)  # others have all threads
            late = encode(NodeRequest(kind="metadata", time_left=10))
            async with session.post(f"http://127.0.0.1:{node.running.port}{PATH}", data=late) as answer:
                return answer.status

    assert asyncio.run(ask()) == 503
    assert caplog.text == ""


@pytest.mark.parametrize("step", [0, 1])
def test_a_node_is_not_asked_for_more_steps_than_a_person_may_ask_for(step: int) -> None:
    question = NodeRequest(kind="steps", parts=(QueryPart("x", 0, 1 << 50, step),))
    error = answer_of(filled([], np.zeros((0, 0)), []), question, dict, lambda: None).error
    assert error is not None
    assert error[0] == "execution"


def test_a_hasty_question_costs_nobody_else_a_node() -> None:
    stores, _, end = made_up(["node0", "node1"])

    async def ask() -> None:
        async with cluster_of(stores) as nodes:
            cluster = nodes[0].cluster
            (member,) = cluster._members()
            answer = await cluster._ask(NodeRequest(kind="metadata"), member, asyncio.get_running_loop().time())
            assert isinstance(answer, Missing)
            assert (await _asked(nodes[0], "sum(x)", Steps(end, end))).missing == []

    asyncio.run(ask())


def test_of_many_nodes_few_are_asked_directly(monkeypatch: pytest.MonkeyPatch) -> None:
    """Connections are kept for half a second."""
    monkeypatch.setattr(asking, "IDLE_S", 0.5)
    moment = int(time.time()) // 2 * 2000
    names = [f"node{number}" for number in range(150)]
    stores = {
        name: filled([labels_of("x", instance=name)], np.full((1, 1), number + 1.0), [moment])
        for number, name in enumerate(names)
    }
    questions: list[tuple[asking.Cluster, str]] = []
    ask = asking.Cluster._ask

    async def noted(
        self: asking.Cluster, question: NodeRequest, member: Member, deadline: float
    ) -> DecodedResponse | Missing:
        questions.append((self, member.name))
        return await ask(self, question, member, deadline)

    monkeypatch.setattr(asking.Cluster, "_ask", noted)

    async def run() -> None:
        before = _connections()
        async with cluster_of(stores) as nodes:
            listening = _connections() - before
            for broken in (False, True):
                if broken:  # one relay at least, whoever that may be
                    monkeypatch.setattr(nodes[1].cluster, "answer", _fail)
                questions.clear()
                outcome = await nodes[0].cluster.query(parse("sum(x)"), Steps(moment, moment), timeout_s=100)
                expected = 150 * 151 / 2 - (2 if broken else 0)
                assert plain(outcome.answer.value) == [((), [expected], [True])]
                assert len([name for who, name in questions if who is nodes[0].cluster]) <= 64
                assert [one.name for one in outcome.missing] == (["node1"] if broken else [])
            assert _connections() - before > listening
            for _ in range(1000):
                if _connections() - before <= listening:
                    return
                await asyncio.sleep(0.1)
            raise AssertionError("connections stay open")

    asyncio.run(run())


async def _fail(_: NodeRequest) -> NodeResponse:
    raise RuntimeError("a relay that fails")


def _connections() -> int:
    return sum(descriptor.is_socket() for descriptor in Path("/proc/self/fd").iterdir())


async def _asked(node: Node, query: str, steps: Steps) -> ClusterResult:
    return await node.cluster.query(parse(query), steps, timeout_s=100)


def test_an_error_of_the_query_is_an_error_wherever_it_is_found() -> None:
    stores, _, end = made_up(["alpha", "beta"])

    async def ask() -> None:
        async with cluster_of(stores) as nodes:
            with pytest.raises(QueryFailed, match="many-to-many matching not allowed"):
                await _asked(nodes[0], "x * on (instance) g", Steps(end, end))

    asyncio.run(ask())
