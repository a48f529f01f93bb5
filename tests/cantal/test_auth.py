"""Authentication and authorisation of the agent's API."""

from __future__ import annotations

import signal
import subprocess
import time
import urllib.error
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from manor.cantal import agent_process
from manor.cantal.agent_process import AgentProcess
from manor.http.trust.keys import ClusterKeys
from manor.http.trust.requests import sign
from manor.http.trust.tokens import make_token
from tests.cantal.agent_runner import Agent, own_network_namespace, running
from tests.waiting import wait_until

pytestmark = pytest.mark.system


@pytest.fixture
def namespace() -> Iterator[str]:
    """With an address that is no loopback address."""
    with own_network_namespace() as path:
        subprocess.run(["nsenter", f"--net={path}", "ip", "addr", "add", "10.99.0.1/32", "dev", "lo"], check=True)
        yield path


def _status(agent: Agent, path: str, body: Any = None, **headers: str) -> int:
    try:
        agent.raw(path, body, headers)
    except urllib.error.HTTPError as error:
        return error.code
    return 200


def test_tokens_roles_origins_and_hosts(tmp_path: Path, namespace: str) -> None:
    viewer, viewer_entry = make_token("eve", "viewer")
    operator, operator_entry = make_token("oscar", "operator")
    tokens = tmp_path / "tokens.yaml"
    tokens.write_text(viewer_entry + operator_entry)
    tokens.chmod(0o600)
    flags = ("--cluster-name", "c", "--api-token-file", str(tokens), "--bind-localhost", "--insecure")
    agent = Agent(tmp_path, 1, *flags, host="10.99.0.1", port=22682, namespace=namespace)
    other = Agent(tmp_path, 2, *flags, host="10.99.0.1", port=22683, namespace=namespace)
    agent.host = other.host = "127.0.0.1"  # asked over loopback at first, where no token is needed
    host = {"address": "10.99.0.1:22683"}
    foreign = {"Origin": "http://evil.example"}
    with running(agent, other):
        assert _status(agent, "/v1/status") == 200
        assert _status(agent, "/v1/join", host, **foreign) == 403
        assert _status(agent, "/v1/join", host, Host="evil.example") == 403
        assert _status(agent, "/v1/status", Host="evil.example") == 403

        agent.host = "10.99.0.1"
        assert _status(agent, "/v1/status") == 401
        assert _status(agent, "/v1/status", Authorization=f"Bearer {viewer}") == 403
        (agent.directory / "config/agent.yaml").write_text("tls: {require: false}")
        agent.signal(signal.SIGHUP)
        wait_until(lambda: _status(agent, "/v1/status", Authorization=f"Bearer {viewer}") == 200, "the reload")
        assert _status(agent, "/v1/status", Authorization="Bearer nonsense") == 401
        assert _status(agent, "/v1/join", host) == 401
        assert _status(agent, "/v1/status", Authorization=f"Bearer {viewer}") == 200
        assert _status(agent, "/api/v1/query?query=up", Authorization=f"Bearer {viewer}") == 200
        assert _status(agent, "/v1/join", host, Authorization=f"Bearer {viewer}") == 403
        assert _status(agent, "/v1/join", host, Authorization=f"Bearer {operator}", **foreign) == 403

        agent.host = "127.0.0.1"
        assert agent.peers() == {}
        agent.host = "10.99.0.1"
        assert _status(agent, "/v1/join", host, Authorization=f"Bearer {operator}") == 200
        agent.host = "127.0.0.1"
        wait_until(lambda: agent.sees_alive([other]), tolerate=OSError)


def test_a_bad_key_file_keeps_no_new_token_out(tmp_path: Path, namespace: str) -> None:
    key, tokens = tmp_path / "cluster.key", tmp_path / "tokens.yaml"
    key.write_text("11" * 32)
    tokens.write_text("")
    for file in (key, tokens):
        file.chmod(0o600)
    flags = ("--cluster-name", "c", "--cluster-key-file", str(key), "--api-token-file", str(tokens), "--bind-localhost")
    agent = Agent(tmp_path, 1, *flags, host="10.99.0.1", port=22682, namespace=namespace)
    agent.host = "127.0.0.1"
    with running(agent):
        token, entry = make_token("eve", "viewer")
        assert _status(agent, "/v1/status", Authorization=f"Bearer {token}") == 401
        key.write_text("no key")
        tokens.write_text(entry)
        agent.signal(signal.SIGHUP)
        wait_until(lambda: _status(agent, "/v1/status", Authorization=f"Bearer {token}") == 200, tolerate=OSError)
        assert agent.get("/v1/status")["sealed"] is True
        assert str(key) in agent.log.read_text()


def test_tokens_that_came_after_the_start_count_from_the_next_hangup(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whoever puts the file where it belongs and says `reload` must not leave the agent open to all."""
    file = tmp_path / "tokens.yaml"
    monkeypatch.setattr(agent_process, "TOKENS_FILE", file)
    agent = SimpleNamespace(_options=SimpleNamespace(api_token_file=None), _service=SimpleNamespace(tokens=None))
    reload = partial(AgentProcess._reload_tokens, cast(AgentProcess, agent))
    reload()
    assert agent._service == SimpleNamespace(tokens=None)
    token, entry = make_token("eve", "viewer")
    file.write_text(entry)
    file.chmod(0o600)
    reload()
    assert agent._service.tokens.authenticate(token)


def test_a_request_is_good_once_also_after_a_hangup(tmp_path: Path, namespace: str) -> None:
    key, tokens = tmp_path / "cluster.key", tmp_path / "tokens.yaml"
    for file, text in ((key, "11" * 32), (tokens, "")):
        file.write_text(text)
        file.chmod(0o600)
    flags = ("--cluster-name", "c", "--cluster-key-file", str(key), "--api-token-file", str(tokens), "--bind-localhost")
    agent = Agent(tmp_path, 1, *flags, host="10.99.0.1", port=22682, namespace=namespace)
    agent.host = "127.0.0.1"
    keys = ClusterKeys.read(key).purpose("peer")
    with running(agent):
        agent.host = "10.99.0.1"
        signed = sign(keys, method="GET", path="/v1/status", body=b"", node_id="a", to=agent.id, now=time.time())
        assert [_status(agent, "/v1/status", Authorization=signed) for _ in range(2)] == [200, 401]
        (tmp_path / "config/agent.yaml").write_text("scan: {processes: 5}\nquery: {timeout: 5s}\n")
        agent.signal(signal.SIGHUP)
        wait_until(lambda: "agent.reloaded" in agent.log.read_text(), tolerate=OSError)
        assert "agent.restart_needed for=scan:" in agent.log.read_text()
        assert _status(agent, "/v1/status", Authorization=signed) == 401


@pytest.mark.parametrize(("flags", "status"), [((), 401), (("--insecure",), 200)])
def test_without_tokens_only_loopback_is_served(
    tmp_path: Path, namespace: str, flags: tuple[str, ...], status: int
) -> None:
    agent = Agent(tmp_path, 1, "--bind-localhost", *flags, host="10.99.0.1", port=22682, namespace=namespace)
    agent.host = "127.0.0.1"
    with running(agent):
        agent.host = "10.99.0.1"
        assert _status(agent, "/v1/status") == status


def test_gossip_without_a_key_is_refused_unless_the_agent_has_taken_part_before(tmp_path: Path, namespace: str) -> None:
    def agent(*flags: str) -> Agent:
        flags = ("--cluster-name", "c", "--bind-localhost", "--storage-dir", str(tmp_path / "storage"), *flags)
        created = Agent(tmp_path, 1, *flags, host="10.99.0.1", port=22682, namespace=namespace)
        created.host = "127.0.0.1"
        return created

    with pytest.raises(AssertionError, match=r"gossip on 10\.99\.0\.1, where others can reach it, needs a cluster key"):
        agent().start()
    with running(agent("--insecure")):
        pass
    with running(member := agent()):
        assert member.get("/v1/status")["peers"] != {}
