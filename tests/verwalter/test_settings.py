"""Limits and timers of `verwalter.yaml` take effect."""

import asyncio
import os
import time
from collections import Counter
from types import SimpleNamespace

import pytest

from manor.config.dialect import VERWALTER
from manor.config.loader import load
from manor.model.schedule import Envelope
from manor.verwalter.certificates.policy import uses_dns
from manor.verwalter.election.membership import ListedPeer, Membership
from manor.verwalter.render.protocol import RenderResult
from manor.verwalter.scheduler.engines import Result
from manor.verwalter.settings import Settings
from tests.verwalter.cluster import ALONE, Cluster
from tests.verwalter.render.test_manual_runs import new_deployer
from tests.verwalter.scheduler.test_rounds import Scheduler, leader, rounds_of, run_rounds
from tests.waiting import wait_until


def settings(text):
    return load(text.encode(), "verwalter.yaml", Settings, VERWALTER).value


@pytest.mark.parametrize(("text", "members"), [("{}", [1, 1]), ("forget-after: 1h", [1, 0])])
def test_a_dead_node_counts_until_it_is_forgotten(text, members):
    membership = Membership("aa", settings(text))
    counted = []
    for now, state in ((0, "alive"), (3500, "dead"), (3700, "dead")):
        membership.learn([ListedPeer("bb", "b", "b", "127.0.0.2", state)], now, now * 1000)
        counted.append(len(membership.known))
    assert counted[1:] == members


def test_the_dns_challenge_can_cover_all_domains():
    assert not uses_dns("shop.test", settings("acme: {dns-hook: [hook]}").acme)
    assert uses_dns("shop.test", settings("acme: {dns-hook: [hook], challenge: dns}").acme)


def test_a_schedule_above_the_limit_fails_its_round(tmp_path):
    class Large(Scheduler):
        async def run(self, document):
            await super().run(document)
            return Result(schedule={"vars": {"text": "x" * 2**20}})

    node, errors = leader().node, []
    node.settings = settings("scheduler: {max-schedule: 1Mi}")
    scheduler = Large({2: lambda: errors.append(node.errors.document()["scheduler"])})
    asyncio.run(run_rounds(rounds_of(node, scheduler, tmp_path), scheduler, 2))
    assert errors == ["scheduler exceeded its limit of 1 MiB for a schedule"]


def test_metrics_are_queried_at_the_round_interval(tmp_path, monkeypatch):
    async def stop_at_sleep(seconds):
        raise TimeoutError(seconds)

    node = leader().node
    node.settings = settings("scheduler: {round-interval: 2m}")
    rounds = rounds_of(node, Scheduler({}), tmp_path)
    rounds.metrics = SimpleNamespace(clear=lambda: None)
    monkeypatch.setattr(asyncio, "sleep", stop_at_sleep)
    with pytest.raises(TimeoutError) as pause:
        asyncio.run(rounds.ask_metrics())
    assert 90 < pause.value.args[0] <= 120


def test_renders_and_jobs_run_as_many_at_a_time_as_allowed(tmp_path, monkeypatch):
    limits = settings("{render: {parallel: 2}, jobs: {max-parallel: 3}}")
    roles = {name: {"template": "lithos"} for name in "abcdef"}
    jobs = [{"id": f"job.{number}", "sandbox": "other", "command": "clean"} for number in range(6)]
    data = {"roles": roles, "nodes": {"alpha": {"roles": {name: {} for name in roles}}}, "jobs": {"alpha": jobs}}
    allowed = {"render": 2, "job": 3}
    running, most = Counter(), Counter()
    is_full = {kind: asyncio.Event() for kind in allowed}
    ended = asyncio.Queue()

    async def perform(order, _output):
        running[order.kind] += 1
        most[order.kind] = max(most[order.kind], running[order.kind])
        if running[order.kind] == allowed[order.kind]:
            is_full[order.kind].set()
        await is_full[order.kind].wait()
        await asyncio.sleep(0.05)  # one too many could start meanwhile
        running[order.kind] -= 1
        ended.put_nowait(order)
        return RenderResult(number=0, status=0)

    async def play():
        deployer = new_deployer(tmp_path, lambda: None, limits)
        monkeypatch.setattr(deployer._renderer, "perform", perform)
        deployer.want(Envelope(hash="a", timestamp=1, origin="1", epoch=1, data=data))
        task = asyncio.create_task(deployer.run())
        async with asyncio.timeout(50):
            for _ in (*roles, *jobs):
                await ended.get()
        task.cancel()
        await asyncio.wait([task])

    asyncio.run(play())
    assert most == allowed


@pytest.mark.system
@pytest.mark.slow
def test_a_daemon_leads_a_minority_times_a_command_out_and_prunes_its_logs(tmp_path):
    text = "allow-minority-cluster: true\nrender: {command-timeout: 1s}\nlogs: {keep: 1d, keep-audit: 3d}\n"
    cluster = Cluster(tmp_path, "abc", settings=ALONE + text, roles="schema: 1\nroles: {}\n")
    schedule = {"roles": {"site": {"template": "site/v1"}}, "nodes": {"a": {"roles": {"site": {}}}}}
    cluster.write("a", "scheduler/v1/main.py", f"def scheduler(input):\n    return {schedule}\n")
    cluster.write("a", "templates/site/v1/site.render.yaml", "commands:\n- !Cmd [sleep, '100']\n")
    logs = {}
    for name, days in (("changes", 2), ("audit", 2), ("audit", 4)):
        path = logs[name, days] = tmp_path / f"a/log/{name}/{days}.jsonl"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
        os.utime(path, (time.time() - days * 86_400,) * 2)
    cluster.states("a", {"b": "dead", "c": "dead"})
    try:
        cluster.start("a")
        assert cluster.wait_leader() == "a"
        assert cluster.status("a")["partition"]["majority"] is False
        render, *_ = wait_until(lambda: cluster.ask("a", "logs/deployments?role=site")[1], "a render")
        assert render["error"] == "`sleep 100`: still running after 1 s, killed"
        assert [key for key, path in logs.items() if path.exists()] == [("audit", 2)]
    finally:
        cluster.close()
        print(cluster.log("a"))
