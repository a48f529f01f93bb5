"""A token with `limit-reads` sees only its own projects' command lines, on any node and through verwalter."""

import asyncio
import json
from types import SimpleNamespace

import aiohttp
import pytest

from manor.cantal.api import AgentApi
from manor.cantal.fanout.messages import PATH, NodeRequest, encode
from manor.http.api_style import FORGIVING
from manor.http.client import Client
from manor.http.routes import Route
from manor.http.service import Service, start
from manor.http.trust.tokens import Tokens, make_token
from manor.verwalter.api.forwarding import CantalProxy

CONTAINERS = {"own": "shop:web-a.0", "foreign": "blog:web-a.0", "host": None, "docker": "shop"}
TABLE = {
    "processes": [
        {"name": "sh", "cmdline": ["sh", argument], "container": container}
        for argument, container in CONTAINERS.items()
    ]
}


def serve(directory, limit_reads, ask):
    """Call `ask` with clients of cantal and of verwalter's proxy, and return its result."""
    token, entry = make_token("carol", "deployer", roles_allowed=("sh*",), limit_reads=limit_reads)
    file = directory / "tokens.yaml"
    file.touch(mode=0o600)
    file.write_text(entry)

    async def collect(*_):
        return [TABLE, TABLE], []

    async def run():
        cantal = Service(name="cantal", version="1", tokens=Tokens.read(file), open_to_loopback=True, manners=FORGIVING)
        facts = {"membership": lambda: None, "keys": lambda: None, "status": lambda: {"name": "node1"}}
        AgentApi(None, SimpleNamespace(collect=collect), processes=lambda: TABLE, **facts).mount(cantal)
        verwalter = Service(name="verwalter", version="1", tokens=Tokens.read(file))
        servers = [await start(cantal, "127.0.0.1", 0)]
        async with aiohttp.ClientSession() as session:
            proxy = CantalProxy(session, f"http://127.0.0.1:{servers[0].port}")
            verwalter.add(Route("GET", "/cantal/{path*}", proxy.answer))
            servers.append(await start(verwalter, "127.0.0.1", 0))
            try:
                return await asyncio.to_thread(ask, *(Client(f"127.0.0.1:{server.port}", token) for server in servers))
            finally:
                for server in servers:
                    await server.close()

    return asyncio.run(run())


@pytest.mark.parametrize("limit_reads", [True, False])
def test_the_process_table(tmp_path, limit_reads):
    def ask(cantal, verwalter):
        return [
            json.loads(client.ask("GET", f"{prefix}/v1/processes{rest}").body)["processes"]
            for client, prefix in ((cantal, ""), (verwalter, "/cantal"))
            for rest in ("", "?node=node2", "?only_roles=*")
        ]

    expected = [["sh", "own"], ["sh"], ["sh"], ["sh"]] if limit_reads else [["sh", word] for word in CONTAINERS]
    for processes in serve(tmp_path, limit_reads, ask):
        assert [process["cmdline"] for process in processes] == expected


def test_the_route_between_nodes_without_a_cluster_key(tmp_path):
    response = serve(tmp_path, True, lambda cantal, _: cantal.ask("POST", PATH, encode(NodeRequest(kind="processes"))))
    assert response.status == 403
