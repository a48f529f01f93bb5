"""Serving objects to other nodes."""

import asyncio
import json

import pytest
from aiohttp import ClientSession, web
from aiohttp.test_utils import RawTestServer

from manor.model.delivery_errors import BadUsage
from manor.verwalter.election.network import Peers
from manor.verwalter.images.downloads import LEASE_S, DownloadSlots, read_objects


def test_two_nodes_download_at_a_time_and_a_dead_one_loses_its_slot():
    slots = DownloadSlots()
    assert [slots.acquire(node, 0) for node in "abca"] == [True, True, False, True]
    slots.release("a")
    assert [slots.acquire(node, 1) for node in "cd"] == [True, False]
    assert [slots.acquire(node, LEASE_S) for node in "db"] == [True, False]


@pytest.mark.parametrize("wanted", [["../other", 0, 1], ["0" * 64, -1, 1], ["0" * 64, 0, 1 << 30], "text"])
def test_only_bounded_ranges_of_objects_are_served(tmp_path, wanted):
    with pytest.raises(BadUsage):
        read_objects(tmp_path, json.dumps([wanted]).encode())


def test_the_request_that_frees_a_slot_has_no_content_type_for_the_source_to_refuse():
    async def respond(request):
        return web.json_response(request.headers.get("Content-Type"))

    async def release():
        async with RawTestServer(respond) as source, ClientSession() as session:
            peers, address = Peers(session, None, tls=False), f"{source.host}:{source.port}"
            async with peers.request("POST", address, "/v1/delivery/objects/shop/id", to="source") as response:
                return await response.json()

    assert asyncio.run(release()) is None
