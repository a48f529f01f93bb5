"""Waiting on the leader for the nodes to report an image."""

import asyncio

from manor.model.reports import NodeReport, Reports, Sandbox
from manor.verwalter.images.routes import wait_for_image


def test_each_waiter_is_woken_by_the_report_that_it_lacks():
    async def scenario():
        reports = Reports()
        waiters = [asyncio.create_task(wait_for_image(reports, "site", "app", nodes)) for nodes in (2, 1)]

        async def report(node, sandbox, image):
            reports.put(NodeReport(id=node, hostname=node, at=0, sandboxes={sandbox: Sandbox(images={image: "1"})}), 0)
            await asyncio.sleep(0)
            return [waiter.done() for waiter in waiters]

        assert await report("a", "site", "other") == await report("b", "other", "app") == [False, False]
        assert await report("a", "site", "app") == [False, True]
        assert await report("b", "site", "app") == [True, True]
        assert not reports.listeners

    asyncio.run(scenario())
