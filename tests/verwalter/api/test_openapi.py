"""The OpenAPI document and the web UI's types describe what the daemon really sends."""

import runpy
from pathlib import Path
from unittest.mock import MagicMock

import msgspec
import pytest

from manor.http.client import Client
from manor.http.trust.tokens import make_token
from manor.verwalter.api import rehearsals
from manor.verwalter.api.certificates import CertificateHandlers
from manor.verwalter.api.env import EnvHandlers
from manor.verwalter.api.openapi import OPERATIONS
from manor.verwalter.api.routes import routes
from tests.verwalter.cluster import ALONE, SITE, running_cluster
from tests.waiting import wait_until


def test_the_generated_types_are_up_to_date():
    script = runpy.run_path(str(Path(__file__).parents[3] / "scripts/generate_api_types.py"))
    assert script["TARGET"].read_text() == script["generate"](), "run .venv/bin/python scripts/generate_api_types.py"


def test_every_public_route_is_described():
    table = routes(MagicMock(), certificates=CertificateHandlers(None, None), env=EnvHandlers(None, None, None))
    public = {route.pattern for route in table if route.access != "c" and route.pattern.startswith("/v1/")}
    # Like the delivery of images, a rehearsal is a protocol between the command and the node.
    assert {pattern for pattern in public if not pattern.startswith(rehearsals.PATH)} == OPERATIONS.keys()


@pytest.mark.system
def test_responses_have_exactly_their_declared_fields(tmp_path):
    with running_cluster(tmp_path, "alpha", settings=ALONE + "scheduler: {shadow: [v1]}\n") as cluster:
        cluster.wait_stable()
        cluster.ask("alpha", "action", {"role": "site", "action": "scale", "daemon": "web", "count": 4})
        wait_until(lambda: cluster.ask("alpha", "logs/deployments")[1])
        document = cluster.ask("alpha", "openapi.json")[1]
        assert document["paths"]["/v1/restore"]["post"]["security"] == [{"token": ["admin"]}]
        for pattern, methods in document["paths"].items():
            is_covered_elsewhere = pattern.startswith("/v1/projects/{project}")  # test_projects, test_stored_env
            if "get" in methods and OPERATIONS[pattern].response is not str and not is_covered_elsewhere:
                path = pattern.removeprefix("/v1/").format(id="last", role="site", name="v1")
                _, sent = wait_until(lambda path=path: (found := cluster.ask("alpha", path))[0] == 200 and found, path)
                typed = msgspec.json.decode(msgspec.json.encode(sent), type=OPERATIONS[pattern].response)
                assert msgspec.json.decode(msgspec.json.encode(typed)) == sent, path
        variables = cluster.ask("alpha", "variables")[1]["site"]
        assert variables["machine"]["cpu_architecture"] in ("amd64", "arm64")
        assert variables["machine"]["capacity"]["cpu"] >= 1 and variables["deployment_id"]
        cluster.write("alpha", "scheduler/v1/roles.yaml", SITE.replace("instances: 3", "instances: {per-node: 2}"))
        wait_until(
            lambda: cluster.ask("alpha", "explain/site")[1].get("daemons", {}).get("web", {}).get("per_node") == 4
        )
        for bad in ("history?last=x", "decisions?since=yesterday", f"decisions?until={'9' * 30}"):
            assert cluster.ask("alpha", bad)[0] == 400


@pytest.mark.system
def test_each_port_has_its_own_session(tmp_path):
    viewer, operator = make_token("vic", "viewer"), make_token("oli", "operator", roles_allowed=("site*",))
    (tmp_path / "tokens.yaml").touch(mode=0o600)
    (tmp_path / "tokens.yaml").write_text(viewer[1] + operator[1])
    with running_cluster(tmp_path, "alpha", settings=ALONE) as cluster:
        wait_until(lambda: cluster.ask("alpha", "health")[0] == 200)
        agent, tunnels = Client(f"{cluster.address['alpha']}:{cluster.port}"), ("127.0.0.1:1", "127.0.0.1:2")
        logins = [
            agent.ask("POST", "/v1/login", {"token": token, "per_port": True}, headers={"Host": host})
            for host, (token, _) in zip(tunnels, (viewer, operator), strict=True)
        ]
        jar = "; ".join(login.headers["set-cookie"].partition(";")[0] for login in logins)
        assert [cluster.ask("alpha", "whoami", Host=host, Cookie=jar)[1] for host in tunnels] == [
            {"name": "vic", "role": "viewer", "acts_on": []},
            {"name": "oli", "role": "operator", "acts_on": ["site*"]},
        ]
