"""The example's nginx.conf in a real nginx: uploads, WebSockets and forwarding headers."""

import asyncio
import socket
import subprocess

import aiohttp
import jinja2
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from manor.cli.demo.example_site import EXAMPLE
from tests.waiting import NODE_ERRORS, wait_until

pytestmark = pytest.mark.system

FORGED = ["Forwarded", "X-Real-IP", *(f"X-Forwarded-{name}" for name in ("For", "Host", "Port", "Proto", "Ssl"))]


async def application(request):
    if request.path != "/socket":
        return web.json_response({"size": len(await request.content.read()), "headers": dict(request.headers)})
    websocket = web.WebSocketResponse()
    await websocket.prepare(request)
    async for message in websocket:
        await websocket.send_str(message.data.upper())
    return websocket


def start_nginx(directory, port):
    jinja = jinja2.Environment(loader=jinja2.FileSystemLoader(EXAMPLE / "nodes/verwalter/templates/balancer/v1"))
    jinja.filters["validate"] = lambda value, _: value
    instances = [{"ready": True, "address": "127.0.0.1", "port": port}]
    text = jinja.get_template("nginx.conf.j2").render(instances=lambda *_: instances)
    text = text.replace("/tmp/", f"{directory}/").replace("listen 8000", f"listen unix:{directory}/s")
    (directory / "nginx.conf").write_text(text)
    return subprocess.Popen(["/usr/sbin/nginx", "-e", "stderr", "-c", directory / "nginx.conf"])


async def check_balancer(path):
    with socket.socket(socket.AF_UNIX) as probe:
        wait_until(lambda: probe.connect_ex(path) == 0, "nginx", within_s=60, tolerate=NODE_ERRORS)
    async with aiohttp.ClientSession("http://shop", connector=aiohttp.UnixConnector(path)) as client:

        async def upload():
            yield bytes(5_000_000)

        response = await client.post("/", data=upload(), headers=dict.fromkeys(FORGED, "forged"))
        seen = await response.json()
        assert seen["size"] == 5_000_000
        assert "forged" not in str(seen["headers"])
        assert [seen["headers"][f"X-Forwarded-{name}"] for name in ("For", "Host", "Proto")] == [
            "unix:",
            "shop",
            "http",
        ]
        async with client.ws_connect("/socket") as websocket:
            await websocket.send_str("hello")
            assert await websocket.receive_str() == "HELLO"


def test_uploads_and_websockets_pass_and_forged_headers_do_not(tmp_path):
    async def run():
        async with RawTestServer(application) as server:
            with start_nginx(tmp_path, server.port) as nginx:
                try:
                    await check_balancer(f"{tmp_path}/s")
                finally:
                    nginx.terminate()

    asyncio.run(run())
