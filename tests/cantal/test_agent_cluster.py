"""Real agents: joining, failure detection and member removal."""

from __future__ import annotations

import json
import signal
import socket
import threading
import time
import urllib.error
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from tests.cantal.agent_runner import Agent, introduce, running
from tests.ports import free_port
from tests.waiting import wait_until

pytestmark = pytest.mark.system

NOBODY = {"unconfirmed": 0, "alive": 0, "suspect": 0, "dead": 0, "left": 0}


def _agents(directory: Path, count: int, *flags: str, storage: bool = False) -> list[Agent]:
    return [
        Agent(
            directory,
            number,
            "--cluster-name",
            "test",
            *flags,
            *(("--storage-dir", str(directory / f"storage-{number}")) if storage else ()),
        )
        for number in range(1, count + 1)
    ]


def test_three_agents_know_each_other_after_one_introduction_each(tmp_path: Path) -> None:
    agents = _agents(tmp_path, 3)
    with running(*agents):
        introduce(agents)

        def all_complete_and_alive() -> bool:
            for agent in agents:
                for peer in agent.peers().values():
                    _assert_complete(peer)
            return all(agent.sees_alive(agents) for agent in agents)

        wait_until(all_complete_and_alive, tolerate=OSError)
        for agent in agents:
            others = wait_until(partial(_with_roundtrips, agent), tolerate=OSError)
            assert set(others) == {other.id for other in agents if other is not agent}
            for other in agents:
                if other is not agent:
                    peer = others[other.id]
                    assert peer["name"] == f"node-{int(other.id, 16)}"
                    assert peer["hostname"] == socket.gethostname()
                    assert peer["addresses"] == [other.address]
                    _assert_complete(peer)


def _with_roundtrips(agent: Agent) -> dict[str, dict[str, object]] | None:
    peers = agent.peers()
    return peers if all(peer["roundtrip"] and peer["last_heard"] for peer in peers.values()) else None


def _assert_complete(peer: dict[str, object]) -> None:
    """The first ones are never null, all times are whole numbers."""
    for name in ("id", "hostname", "name", "addresses"):
        assert peer[name] is not None, name
    for name in ("known_since", "state_since"):
        assert type(peer[name]) is int
    assert peer["last_heard"] is None or type(peer["last_heard"]) is int
    assert peer["state"] in ("alive", "suspect", "dead", "left", "unconfirmed")


@pytest.fixture
def tapped_loopback() -> Iterator[list[bytes]]:
    """Every UDP datagram on the loopback interface from here on."""
    seen: list[bytes] = []
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(0x0003)) as tap:
        tap.bind(("lo", 0))
        tap.settimeout(0.2)
        stop = threading.Event()

        def listen() -> None:
            while not stop.is_set():
                try:
                    seen.append(tap.recv(65_536))
                except TimeoutError:
                    continue

        listener = threading.Thread(target=listen)
        listener.start()
        yield seen
        stop.set()
        listener.join()


def _refused(agent: Agent, reason: str) -> float:
    """Packets of gossip, by the agent's own series."""
    return sum(
        agent.values(f'cantal_gossip_refused_total{{instance="node-{int(agent.id, 16)}",reason="{reason}"}}').values()
    )


@pytest.mark.slow
def test_other_names_and_other_keys_are_other_clusters(tmp_path: Path, tapped_loopback: list[bytes]) -> None:
    keys = []
    for number in (1, 2):
        key = tmp_path / f"key-{number}"
        key.write_text(f"{number:064x}\n")
        key.chmod(0o600)
        keys.append(("--cluster-key-file", str(key)))
    first = Agent(tmp_path, 1, "--cluster-name", "vermilion", *keys[0])
    friend = Agent(tmp_path, 2, "--cluster-name", "vermilion", *keys[0])
    other_name = Agent(tmp_path, 3, "--cluster-name", "blue", *keys[0])
    other_key = Agent(tmp_path, 4, "--cluster-name", "vermilion", *keys[1])
    began = time.monotonic()
    with running(first, friend, other_name, other_key) as agents:
        introduce(agents)
        wait_until(lambda: first.sees_alive([friend]) and friend.sees_alive([first]), tolerate=OSError)
        wait_until(lambda: _refused(first, "foreign_cluster") > 0, tolerate=OSError)
        wait_until(lambda: _refused(first, "bad_seal") > 0, tolerate=OSError)
        assert set(first.peers()) == {friend.id}
        assert set(friend.peers()) == {first.id}
        assert other_name.peers() == {} == other_key.peers()
        assert first.get("/v1/status")["sealed"] is True
    minutes = (time.monotonic() - began) // 60
    assert 1 <= first.log.read_text().count("reason=bad_seal") <= 1 + minutes  # once in each, whatever comes
    ports = {agent.port for agent in agents}
    gossip = [frame for frame in tapped_loopback if frame[23] == 17 and int.from_bytes(frame[34:36], "big") in ports]
    assert gossip
    assert not [frame for frame in gossip if socket.gethostname().encode() in frame[42:] and b"node-" in frame[42:]]
    assert not [frame for frame in gossip if b"node-" in frame or b"vermilion" in frame]


@pytest.mark.slow
def test_a_killed_agent_is_dead_for_the_others(tmp_path: Path) -> None:
    """Within ten seconds on a machine that has time; scenario 13 proves them on a virtual clock."""
    agents = _agents(tmp_path, 3)
    first, second, third = agents
    with running(*agents):
        introduce(agents)
        wait_until(lambda: all(agent.sees_alive(agents) for agent in agents), tolerate=OSError)
        third.kill()
        wait_until(lambda: first.state_of(third) == "dead" and second.state_of(third) == "dead", tolerate=OSError)
        assert first.peers()[third.id]["available"] is False
        wait_until(lambda: first.get("/v1/status")["peers"] == {**NOBODY, "alive": 1, "dead": 1}, tolerate=OSError)


@pytest.mark.slow
def test_a_quick_restart_goes_unnoticed(tmp_path: Path) -> None:
    """Quick beside the time after which somebody is dead; here a start may take as long as a busy machine wants."""
    agents = _agents(tmp_path, 3)
    first, second, third = agents
    (tmp_path / "config" / "agent.yaml").write_text("gossip: {suspicion-min: 2 min}\n")
    with running(*agents):
        introduce(agents)
        wait_until(lambda: all(agent.sees_alive(agents) for agent in agents), tolerate=OSError)
        before = first.peers()[second.id]["known_since"]
        second.kill()
        second.start()
        second.post("/v1/join", {"address": first.address})

        def all_alive() -> bool:
            assert {first.state_of(second), third.state_of(second)} <= {"alive", "suspect"}
            return all(agent.sees_alive(agents) for agent in agents)

        wait_until(all_alive, tolerate=OSError)
        assert first.peers()[second.id]["known_since"] == pytest.approx(before, abs=1000)


@pytest.mark.slow
def test_a_cluster_that_was_stopped_finds_itself_by_what_it_stored(tmp_path: Path) -> None:
    agents = _agents(tmp_path, 4, storage=True)
    with running(*agents):
        introduce(agents)
        wait_until(lambda: all(agent.sees_alive(agents) for agent in agents), tolerate=OSError)
        for agent in agents:
            assert agent.stop() == 0
        order = [agents[2], agents[0], agents[3], agents[1]]
        for agent in order:
            agent.start()
            time.sleep(1)  # part of the story: they start over some time
        wait_until(lambda: all(agent.sees_alive(agents) for agent in agents), tolerate=OSError)


def test_kill_nine_loses_no_old_peer_list(tmp_path: Path) -> None:
    agents = _agents(tmp_path, 2, storage=True)
    with running(*agents):
        introduce(agents)
        wait_until(lambda: all(agent.sees_alive(agents) for agent in agents), tolerate=OSError)
        peers = tmp_path / "storage-1" / "peers.json"
        wait_until(lambda: peers.exists() and agents[1].id in peers.read_text(), tolerate=OSError)
        agents[0].kill()
        assert json.loads(peers.read_text())["members"][0]["addresses"] == [agents[1].address]


def test_what_join_answers(tmp_path: Path) -> None:
    alone = Agent(tmp_path, 1)
    first, second = Agent(tmp_path, 2, "--cluster-name", "c"), Agent(tmp_path, 3, "--cluster-name", "c")
    with running(alone, first, second):
        status, document = alone.refusal("/v1/join", {"address": second.address})
        assert (status, document["ok"]) == (409, False)
        for body in (
            {"address": "x"},
            b"{}",
            b"no json",
            {"address": "1.2.3.4:99999"},
            {"address": "1.2.3.4", "wait": -1},
            b"[]",
        ):
            status, document = first.refusal("/v1/join", body)
            assert (status, document["ok"]) == (400, False)
            assert "\n" not in document["error"]
        assert first.post("/v1/join", {"address": f"localhost:{second.port}"}) == {"ok": True}
        answer = first.post("/v1/join", {"address": second.address, "wait": 30_000})
        assert answer == {"ok": True, "state": "alive", "id": second.id}
        silent = f"127.0.0.1:{free_port()}"
        answer = first.post("/v1/join", {"address": silent, "wait": 500})
        assert answer == {"ok": True, "state": "unanswered", "id": None}


def test_two_agents_with_one_machine_id_both_say_so(tmp_path: Path) -> None:
    (tmp_path / "a").mkdir()
    (tmp_path / "b").mkdir()
    one = Agent(tmp_path / "a", 7, "--cluster-name", "c")
    two = Agent(tmp_path / "b", 7, "--cluster-name", "c")
    with running(one, two):
        one.post("/v1/join", {"address": two.address})
        wait_until(lambda: one.get("/v1/status")["duplicate_machine_id"] == two.address, tolerate=OSError)
        wait_until(lambda: two.get("/v1/status")["duplicate_machine_id"] == one.address, tolerate=OSError)
        for agent in (one, two):
            assert agent.peers() == {}
            assert "gossip.duplicate_machine_id" in agent.log.read_text()


@pytest.mark.slow
def test_leaving_and_being_forgotten(tmp_path: Path) -> None:
    agents = _agents(tmp_path, 3)
    first, second, third = agents
    with running(*agents):
        introduce(agents)
        wait_until(lambda: all(agent.sees_alive(agents) for agent in agents), tolerate=OSError)

        with pytest.raises(urllib.error.HTTPError, match="409"):
            first.delete(f"/v1/peers/{third.id}")

        assert third.delete(f"/v1/peers/{third.id}") == {"ok": True}
        wait_until(lambda: first.state_of(third) == "left" and second.state_of(third) == "left", tolerate=OSError)
        assert first.delete(f"/v1/peers/{third.id}") == {"ok": True}
        wait_until(lambda: third.id not in first.peers() and third.id not in second.peers(), tolerate=OSError)
        assert len(first.peers()) == 1

        third.kill()
        third.start()
        third.post("/v1/join", {"address": first.address})
        wait_until(lambda: all(agent.sees_alive(agents) for agent in agents), tolerate=OSError)


def test_join_at_start_needs_no_call(tmp_path: Path) -> None:
    first = Agent(tmp_path, 1, "--cluster-name", "c")
    second = Agent(tmp_path, 2, "--cluster-name", "c", "--join", first.address)
    with running(first, second):
        wait_until(lambda: first.sees_alive([second]) and second.sees_alive([first]), tolerate=OSError)


def test_a_hangup_reads_the_key_anew(tmp_path: Path) -> None:
    key = tmp_path / "key"
    key.write_text("11" * 32)
    key.chmod(0o600)
    agents = _agents(tmp_path, 2, "--cluster-key-file", str(key))
    with running(*agents):
        introduce(agents)
        wait_until(lambda: all(agent.sees_alive(agents) for agent in agents), tolerate=OSError)
        key.write_text("22" * 32 + "\n" + "11" * 32)
        agents[0].signal(signal.SIGHUP)
        wait_until(lambda: _refused(agents[1], "bad_seal") > 0, tolerate=OSError)
        agents[1].signal(signal.SIGHUP)
        before = agents[0].peers()[agents[1].id]["last_heard"]
        wait_until(
            lambda: agents[0].peers()[agents[1].id]["last_heard"] > before + 1000 and agents[0].sees_alive(agents),
            tolerate=OSError,
        )
