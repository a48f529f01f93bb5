"""Waiting for the next schedule."""

import asyncio
from types import SimpleNamespace

import pytest

from manor.delivery.progress import JsonDisplay
from manor.deployment import follow, updates
from manor.http.client import Client, NoAnswer, Refused
from manor.model.responses import Problems
from manor.verwalter.api.schedule_changes import ScheduleChanges
from tests.verwalter.cluster import ALONE, running_cluster, until


def test_only_another_schedule_wakes_those_who_wait():
    async def let_others_run():
        for _ in range(10):
            await asyncio.sleep(0)

    async def story():
        changes = ScheduleChanges()
        changes.adopted("a")
        late, *waiting = (asyncio.create_task(changes.wait(SimpleNamespace(query={"hash": seen}))) for seen in "zaa")
        await let_others_run()
        changes.adopted("a")
        await let_others_run()
        assert late.result().hash == "a" and not any(task.done() for task in waiting)
        changes.adopted("b")
        await let_others_run()
        assert [task.result().hash for task in waiting] == ["b", "b"]
        assert (await changes.wait(SimpleNamespace(query={"hash": "b", "timeout": "1"}))).hash == "b"

    asyncio.run(story())


@pytest.mark.system
def test_a_client_waits_in_the_daemon(tmp_path, monkeypatch):
    monkeypatch.setattr(updates, "time", SimpleNamespace(sleep=lambda _: pytest.fail("it polls")))
    monkeypatch.setattr(updates, "QUICK_S", 60)
    with running_cluster(tmp_path, "alpha", settings=ALONE) as cluster:
        cluster.wait_stable()
        before = cluster.ask("alpha", "next-schedule")[1]["hash"]
        cluster.ask("alpha", "action", {"role": "site", "action": "scale", "daemon": "web", "count": 4})

        def names_the_current_one():
            found = cluster.ask("alpha", f"next-schedule?hash={before}")[1]["hash"]
            return before != found == cluster.ask("alpha", "status")[1]["schedule_id"]

        until(names_the_current_one)
        updates.ScheduleWatch().wait(Client(f"{cluster.address['alpha']}:{cluster.port}"), 0.1)
        assert [cluster.ask("alpha", f"next-schedule?timeout={bad}")[0] for bad in ("x", "-1", "10001")] == [400] * 3


def test_a_client_names_the_schedule_that_it_saw_and_polls_an_older_node(monkeypatch):
    paths, pauses = [], []

    def get(_client, path, into):
        paths.append(path.partition("?")[2])
        if len(paths) > 1:
            raise Refused("no such path", 404, {})
        return into(hash="6f0c")

    monkeypatch.setattr(Client, "get", get)
    monkeypatch.setattr(updates, "time", SimpleNamespace(sleep=pauses.append))
    watch = updates.ScheduleWatch()
    for _ in range(2):
        watch.wait(Client("node"), 0.25)
    assert (paths, pauses) == (["hash=&timeout=250", "hash=6f0c&timeout=250"], [0.25])


def test_a_node_that_stops_responding_during_the_wait_is_not_asked_again(monkeypatch):
    asked = []

    def get(client, path, *_):
        if path.startswith("/v1/next-schedule"):
            raise NoAnswer("it is off")
        asked.append(client.url)
        return {"site": {"version": "v2", "ready": len(asked), "wanted": 2}}

    monkeypatch.setattr(Client, "get", get)
    monkeypatch.setattr(follow, "fetch_problems", lambda _: Problems(at=0, problems=[]))
    cluster = SimpleNamespace(another_agent=lambda: Client("b"))
    follow.follow_all(cluster, Client("a"), {"site": "v2"}, JsonDisplay(), follow=True)
    assert asked == ["a", "b"]
