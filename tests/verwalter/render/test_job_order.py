"""A job starts only once its role has been rendered from the schedule that lists the job."""

import asyncio

from manor.model.schedule import Envelope
from manor.verwalter.render.protocol import RenderResult
from tests.verwalter.render.test_manual_runs import new_deployer


def schedule(version, jobs=()):
    role = {"template": "site", "version": version}
    data = {"roles": {"site": role}, "nodes": {"alpha": {"roles": {"site": {}}}}, "jobs": {"alpha": list(jobs)}}
    return Envelope(hash=version, timestamp=1, origin="1", epoch=1, data=data)


def test_a_render_of_the_previous_schedule_does_not_count(tmp_path, monkeypatch):
    events = []

    async def play():
        deployer = new_deployer(tmp_path, lambda: None)
        is_rendering, may_end, has_started = asyncio.Event(), asyncio.Event(), asyncio.Event()

        async def perform(order, _output):
            if order.kind == "job":
                events.append("job")
                has_started.set()
            else:
                is_rendering.set()
                await may_end.wait()
                events.append(order.variables["version"])
            return RenderResult(number=0, status=0)

        async def let_the_render_end(function, *arguments):
            if is_rendering.is_set() and not may_end.is_set():
                may_end.set()
                await deployer._busy["site"]
            return function(*arguments)

        monkeypatch.setattr(deployer._renderer, "perform", perform)
        monkeypatch.setattr(asyncio, "to_thread", let_the_render_end)
        deployer.want(schedule("v1"))
        task = asyncio.create_task(deployer.run())
        async with asyncio.timeout(50):
            await is_rendering.wait()
            deployer.want(schedule("v2", [{"id": "site.migrate.1", "sandbox": "site", "command": "migrate"}]))
            await has_started.wait()
            task.cancel()
            await asyncio.wait([task])

    asyncio.run(play())
    assert events[:3] == ["v1", "v2", "job"]
