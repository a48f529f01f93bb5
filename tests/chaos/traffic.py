"""Steady requests to every node, from a client that tries again each second without giving up on earlier attempts."""

import asyncio
import itertools
import time
from typing import NamedTuple

import aiohttp

from manor.cli.demo.compose_example import PORT as COUNTER_PORT
from manor.cli.demo.load_generator import BALANCER_PORT

WITHIN_S = 10.0
RETRY_S = 1.0
PAUSE_S = {"site": 0.2, "counter": 0.5}


class Request(NamedTuple):
    at: float
    node: str
    project: str
    ok: bool
    errors: list  # of its attempts


class Traffic:
    def __init__(self, bed):
        self.requests = []
        self.acknowledged = set()  # rows
        self._bed = bed
        self._rows = map(str, itertools.count(time.time_ns()))

    def run(self, stopped):
        async def clients():
            async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(force_close=True)) as session:
                pairs = itertools.product(self._bed.nodes.values(), PAUSE_S)
                await asyncio.gather(*(client(session, *pair) for pair in pairs))

        async def client(session, node, project):
            while not stopped.is_set():
                self.requests.append(await self._request(session, node, project))
                await asyncio.sleep(PAUSE_S[project])

        asyncio.run(clients())

    async def _request(self, session, node, project):
        began, errors, attempts = time.time(), [], []
        succeeded = asyncio.get_running_loop().create_future()

        async def attempt():
            try:
                await self._send(session, node, project)
            except aiohttp.ClientError as error:
                errors.append(str(getattr(error, "status", type(error).__name__)))
            else:
                if not succeeded.done():
                    succeeded.set_result(None)

        while not succeeded.done() and (left_s := began + WITHIN_S - time.time()) > 0:
            attempts.append(asyncio.create_task(attempt()))
            await asyncio.wait([succeeded], timeout=min(RETRY_S, left_s))
        for task in attempts:
            task.cancel()
        return Request(began, node.name, project, succeeded.done(), errors)

    async def _send(self, session, node, project):
        if project == "counter":
            async with session.get(f"http://{node.address}:{COUNTER_PORT}/", raise_for_status=True) as response:
                await response.read()
        else:
            row = next(self._rows)
            async with session.post(f"http://{node.address}:{BALANCER_PORT}/rows", data=row, raise_for_status=True):
                self.acknowledged.add(row)
