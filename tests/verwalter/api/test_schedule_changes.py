"""Waiting for the next schedule."""

import asyncio
from types import SimpleNamespace

import pytest

from manor.deploy.client import connection, wait
from manor.http.client import Client, Refused
from manor.verwalter.api.schedule_changes import ScheduleChanges
from tests.verwalter.cluster import ALONE, running_cluster
from tests.waiting import wait_until


def wait_for_checks(agent, count):
    outcomes = iter([*[wait.Waiting("it")] * (count - 1), wait.Done(None)])
    connection.Connection(agent).wait(lambda _: next(outcomes), within_s=600, needs_leader=False, wake_on_schedule=True)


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
    monkeypatch.setattr(wait.clock, "sleep", lambda _: pytest.fail("it polls"))
    monkeypatch.setattr(connection, "QUICK_S", 60)
    with running_cluster(tmp_path, "alpha", settings=ALONE) as cluster:
        cluster.wait_stable()
        before = cluster.ask("alpha", "next-schedule")[1]["hash"]
        cluster.ask("alpha", "action", {"role": "site", "action": "scale", "daemon": "web", "count": 4})

        def names_the_current_one():
            found = cluster.ask("alpha", f"next-schedule?hash={before}")[1]["hash"]
            return before != found == cluster.ask("alpha", "status")[1]["schedule_id"]

        wait_until(names_the_current_one)
        wait_for_checks(Client(f"{cluster.address['alpha']}:{cluster.port}"), 2)
        assert [cluster.ask("alpha", f"next-schedule?timeout={bad}")[0] for bad in ("x", "-1", "10001")] == [400] * 3


def test_a_client_names_the_schedule_that_it_saw_and_polls_after_a_refusal(monkeypatch):
    paths, pauses = [], []

    def get(_client, path, into):
        paths.append(path.partition("?")[2])
        if len(paths) > 1:
            raise Refused("no such path", 404, {})
        return into(hash="6f0c")

    monkeypatch.setattr(Client, "get", get)
    monkeypatch.setattr(wait.clock, "sleep", pauses.append)
    wait_for_checks(Client("node"), 3)
    assert (paths, pauses) == (["hash=&timeout=500", "hash=6f0c&timeout=500"], [0.5])
