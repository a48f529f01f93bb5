"""Queries on real agents while one is frozen, partitioned, clock-skewed or overloaded."""

from __future__ import annotations

import contextlib
import itertools
import re
import signal
import subprocess
import threading
import time
import urllib.parse
from pathlib import Path
from typing import Any

import pytest

from tests.cantal.agent_runner import INTERVAL_S, WITH_CONTAINERS, Agent, introduce, own_network_namespace, running
from tests.waiting import wait_until

pytestmark = pytest.mark.system

LASTS_S = 10.0  # the expensive queries; a minute has been tried
ROUNDS = 6  # a busy machine may keep an agent waiting as well: what is wrong with us shows in every one of so many


def _cluster(directory: Path, *more: Agent, count: int = 3) -> list[Agent]:
    return [*(Agent(directory, number, "--cluster-name", "c") for number in range(1, count + 1)), *more]


def _gather(agents: list[Agent]) -> None:
    introduce(agents)
    wait_until(lambda: all(agent.sees_alive(agents) for agent in agents), tolerate=OSError)


def _ask(agent: Agent, promql: str) -> tuple[dict[str, Any], list[str], float]:
    """What each node said, the warnings, and the seconds it took."""
    began = time.monotonic()
    answer = agent.get(f"/api/v1/query?{urllib.parse.urlencode({'query': promql})}")
    values = {one["metric"]["instance"]: one.get("value") or one["values"] for one in answer["data"]["result"]}
    return values, answer.get("warnings", []), time.monotonic() - began


def _lost_ways(agent: Agent) -> set[tuple[str, str]]:
    """From where to where packets are lost. Both ends notice: one misses requests' arrival, the other the replies."""
    links = agent.get("/v1/peers")["links"]
    return {(one["from"], one["to"]) for one in links if one["direction"] == "request_lost"} | {
        (one["to"], one["from"]) for one in links if one["direction"] == "reply_lost"
    }


@pytest.mark.slow
def test_a_link_that_fails_in_one_direction_is_seen_from_a_third_node(tmp_path: Path) -> None:
    (tmp_path / "config").mkdir()
    (tmp_path / "config" / "agent.yaml").write_text("gossip: {suspicion-min: 30s}\n")  # nobody dies of a busy machine
    with own_network_namespace() as namespace:
        agents = []
        for number in (1, 2, 3):
            host = f"127.0.0.{number}"
            agents.append(Agent(tmp_path, number, "--cluster-name", "c", host=host, port=22682, namespace=namespace))
        with running(*agents):
            _gather(agents)
            rule = "iptables -A OUTPUT -p udp -s 127.0.0.1 -d 127.0.0.2 -j DROP"
            subprocess.run(["nsenter", f"--net={namespace}", "sh", "-c", rule], check=True)
            wait_until(lambda: _lost_ways(agents[2]) == {("node-1", "node-2")}, tolerate=OSError)
            for _ in range(20):
                assert all(peer["available"] for agent in agents for peer in agent.peers().values())
                time.sleep(0.2)


@pytest.mark.slow
def test_a_frozen_member_costs_one_query_three_seconds(tmp_path: Path) -> None:
    agents = _cluster(tmp_path)
    with running(*agents):
        _gather(agents)
        for _ in range(ROUNDS):
            wait_until(lambda: len(_ask(agents[0], "node_load1")[0]) == 3, tolerate=OSError)
            agents[1].signal(signal.SIGSTOP)
            frozen_at = time.time()
            values, warnings, first = _ask(agents[0], "node_load1")
            assert set(values) <= {"node-1", "node-3"}
            assert "node-2" in warnings[0]
            _, warnings, second = _ask(agents[0], "node_load1")
            assert "node-2" in warnings[0]
            if first < 3.5 and second < 1 and len(values) == 2:
                break
            agents[1].signal(signal.SIGCONT)
        else:
            raise AssertionError(f"asked again and again, the last time it took {first} s, then {second} s")

        time.sleep(max(0.0, frozen_at + 10 - time.time()))  # part of the story: it is away for ten periods
        agents[1].signal(signal.SIGCONT)
        wait_until(lambda: len(_ask(agents[0], "node_load1")[0]) == 3, tolerate=OSError)
        samples = [float(at) for at, _ in _ask(agents[0], "node_load1[60s]")[0]["node-2"]]
        last, first = max(itertools.pairwise(samples), key=lambda pair: pair[1] - pair[0])
        assert first - last > 8
        shown = agents[0].prometheus(
            "query_range", query='node_load1{instance="node-2"}', start=last, end=first, step=0.2
        )["result"][0]["values"]
        newest = max(float(at) for at, _ in shown if float(at) < first)
        assert last + 4 * INTERVAL_S < newest <= last + 5 * INTERVAL_S


def test_a_series_that_ends_has_no_value_from_its_next_tick_on(tmp_path: Path) -> None:
    with own_network_namespace() as namespace:
        enter = ["nsenter", f"--net={namespace}", "ip", "link"]
        subprocess.run([*enter, "add", "short", "type", "veth", "peer", "name", "other"], check=True)
        agent = Agent(tmp_path, 1, namespace=namespace)
        series = 'node_network_receive_bytes_total{device="short"}'
        with running(agent):
            wait_until(lambda: agent.values(series), tolerate=OSError)
            subprocess.run([*enter, "delete", "short"], check=True)
            wait_until(lambda: not agent.values(series), tolerate=OSError)
            samples = agent.prometheus("query", query=f"{series}[60s]")["result"][0]["values"]
            last = float(samples[-1][0])

            def next_tick() -> float | None:
                sibling = series.replace("short", "lo")  # other sources are read at other times
                ticks = agent.prometheus("query", query=f"{sibling}[60s]")["result"][0]["values"]
                return next((float(at) for at, _ in ticks if float(at) > last), None)

            following = wait_until(next_tick, tolerate=OSError)
            assert agent.values(series, time=last)
            assert not agent.values(series, time=following)


@pytest.mark.slow
def test_a_member_whose_clock_is_late_has_its_rates_like_the_others(tmp_path: Path) -> None:
    agents = _cluster(tmp_path, Agent(tmp_path, 9, "--cluster-name", "c", behind_s=30.0), count=2)
    with running(*agents):
        _gather(agents)
        promql = "sum by (instance) (rate(process_cpu_seconds_total[10s]))"

        def told() -> bool:
            values, warnings, _ = _ask(agents[0], promql)
            differing = [re.fullmatch(r"the clock of node-9 differs by (-\d+\.\d) s", text) for text in warnings]
            # what the question took on its way counts as difference
            return len(values) == 3 and [one and -30 <= float(one[1]) < -28 for one in differing] == [True]

        wait_until(told, tolerate=OSError)


@pytest.fixture
def expensive() -> list[str]:
    now = time.time()
    times = urllib.parse.urlencode({"start": now - 3600, "end": now, "step": 1})
    return [
        f"/api/v1/{path}&{urllib.parse.urlencode({'query': promql})}"
        for path, promql in (
            (f"query_range?{times}", 'quantile(0.9, rate({__name__=~".+"}[5m]))'),
            (f"query_range?{times}", 'sum by (job) (max_over_time({__name__=~"node.+"}[10m]))'),
            ("query?x=", 'sort(avg_over_time(rate({__name__=~".+"}[30s])[1h:1s]))'),
            (f"query_range?{times}", '{__name__=~"process_.+"}'),
        )
    ]


@pytest.mark.slow
@pytest.mark.soak
def test_expensive_queries_delay_neither_scans_nor_gossip(tmp_path: Path, expensive: list[str]) -> None:
    flags = ("--interval", "2000", WITH_CONTAINERS)
    agents = [Agent(tmp_path, number, "--cluster-name", "c", *flags) for number in (1, 2)]
    unasked = Agent(tmp_path, 3, *flags)
    with running(*agents, unasked):
        _gather(agents)
        rounds = []
        for _ in range(ROUNDS):
            before = [_skipped(agent) for agent in (agents[0], unasked)]
            suspected = _ask_for_a_while(agents, expensive)
            asked, other = (_skipped(agent) - old for agent, old in zip((agents[0], unasked), before, strict=True))
            rounds.append((suspected, asked, other))
            if not suspected and asked <= other:
                return
        raise AssertionError(f"suspected, and scans skipped with questions and without: {rounds}")


def _skipped(agent: Agent) -> float:
    series = f'cantal_scans_skipped_total{{instance="node-{int(agent.id, 16)}"}}'
    (count,) = wait_until(lambda: agent.values(series), tolerate=OSError).values()
    return float(count)


def _ask_for_a_while(agents: list[Agent], paths: list[str]) -> bool:
    """All at once and again and again. Did one of two agents suspect the other?"""
    until = time.monotonic() + LASTS_S
    answered: list[str] = []

    def client(path: str) -> None:
        while time.monotonic() < until:
            with contextlib.suppress(OSError):  # some are too expensive
                agents[0].raw(path)
            answered.append(path)

    clients = [threading.Thread(target=client, args=(path,)) for path in paths]
    for one in clients:
        one.start()
    suspected = False
    while time.monotonic() < until:
        suspected |= not agents[0].state_of(agents[1]) == "alive" == agents[1].state_of(agents[0])
        time.sleep(0.2)
    for one in clients:
        one.join()
    assert len(answered) >= len(paths)
    return suspected
