"""A fake cantal agent: a fixed peer list and canned query results.

The state file, read at each request, maps names of peers to `alive`, `suspect`, `dead`, `left` or `gone` (not listed),
and texts of queries to a number, or to a list of `{labels, value}`; any other text is no PromQL here.
"""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final
from urllib.parse import parse_qsl

from manor import VERSION
from manor.config.loader import load_data
from manor.config.ports import CANTAL_PORT
from manor.http.api_style import FORGIVING
from manor.http.errors import HttpProblem
from manor.http.message import Request
from manor.http.service import Service, start
from manor.model.health.usage import QUERIES as HEALTH_QUERIES

PORT: Final = CANTAL_PORT
ID_PREFIX: Final = "77985419c732412ea38b94db"


@dataclass(frozen=True, slots=True)
class FakePeer:
    id: str
    name: str
    address: str


def fake_id(place: int) -> str:
    """Return the machine id of the n-th peer, from 1."""
    return f"{ID_PREFIX}{place:08d}"


def start_process(addresses, listeners, port=PORT):
    """Start the agents. `addresses` has each peer's by name, and `listeners` the state file of each own address."""
    arguments = json.dumps([addresses, listeners, port], default=str)
    return subprocess.Popen([sys.executable, "-I", __file__, arguments])


def service(peers: Sequence[FakePeer], state_file: Path | None = None) -> Service:
    def list_peers(_request: Request) -> dict[str, Any]:
        states = read_states(state_file)
        shown = [_peer(peer, str(states.get(peer.name, "alive"))) for peer in peers]
        return {"peers": [peer for peer in shown if peer["state"] != "gone"], "requested": int(1000 * time.time())}

    def query(request: Request) -> dict[str, Any]:
        form = dict(parse_qsl(request.body.decode(errors="replace"))) | dict(request.query)
        states, text = read_states(state_file), form.get("query", "")
        if text not in states and text not in HEALTH_QUERIES.values():
            raise HttpProblem(400, f"no answer to `{text}` is in the state file")
        answer = states.get(text, [])
        samples = answer if isinstance(answer, list) else [{"labels": {}, "value": answer}]
        now = time.time()
        result = [{"metric": sample.get("labels", {}), "value": [now, str(sample["value"])]} for sample in samples]
        return {"status": "success", "data": {"resultType": "vector", "result": result}}

    agent = Service(name="fake-cantal", version=VERSION, manners=FORGIVING)
    for path in ("/all_peers", "/v1/peers"):
        agent.get(path, list_peers)
    agent.get("/api/v1/query", query)
    agent.post("/api/v1/query", query, changes=False)
    return agent


def _peer(peer: FakePeer, state: str) -> dict[str, Any]:
    return {
        "id": peer.id,
        "hostname": peer.name,
        "name": peer.name,
        "primary_addr": f"{peer.address}:{PORT}",
        "addresses": [f"{peer.address}:{PORT}"],
        "known_since": int(1000 * time.time()) - 3_600_000,
        "state": state,
        "available": state == "alive",
    }


def read_states(file: Path | None) -> dict[str, Any]:
    """Return the content of the state file, empty if there is none.

    Raises ConfigError for a file that cannot be read.
    """
    states = load_data(file.read_bytes(), str(file)) if file is not None and file.exists() else None
    return states if isinstance(states, dict) else {}


async def _serve(addresses, listeners, port):
    peers = [FakePeer(fake_id(place), *peer) for place, peer in enumerate(addresses.items(), 1)]
    for host, file in listeners.items():
        await start(service(peers, file and Path(file)), host, port)
    await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(_serve(*json.loads(sys.argv[1])))
