"""Three real daemons: request forwarding, authorization and failover."""

from __future__ import annotations

import contextlib
import io
import json
import signal
import subprocess
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from manor.data.transfer.agents import Agents
from manor.data.transfer.order import Order, Peer
from manor.http.client import Client, ClientError
from manor.http.trust.keys import ClusterKeys, generate_key
from manor.http.trust.requests import sign
from manor.http.trust.tokens import make_token
from manor.model.volumes.operation import Progress
from tests.verwalter.cluster import ALONE, SETTINGS, SITE, Cluster, running_cluster
from tests.waiting import wait_until

pytestmark = pytest.mark.system

THREE = ("alpha", "beta", "gamma")


def private(path: Path, text: str) -> None:
    path.touch(mode=0o600)
    path.write_text(text)


def followers(cluster: Cluster, leader: str) -> list[str]:
    return [name for name in cluster.processes if name != leader]


def test_any_node_answers_for_all_and_the_next_leader_goes_on(tmp_path: Path) -> None:
    private(tmp_path / "cluster.key", generate_key() + "\n")
    with running_cluster(tmp_path, *THREE) as cluster:
        for name in THREE:
            cluster.write(name, "templates/site/v1/site.txt.j2", "{{ instances('site', 'web') | to_json }}\n")
        leader = cluster.wait_leader()
        cluster.wait_stable()
        one, other = followers(cluster, leader)
        assert sorted(cluster.ask(one, "nodes")[1]) == sorted(THREE)
        action = {"role": "site", "action": "scale", "daemon": "web", "count": 4}
        assert cluster.ask(one, "action", action) == (200, {"ok": True, "message": "web scaled to 4"})
        cluster.wait_stable()
        assert cluster.ask(one, f"status?node={other}")[1]["hostname"] == other
        assert cluster.ask(one, "status?node=nobody")[0] == 404
        status, found = cluster.ask(other, "explain/site")
        assert status == 200, found
        assert found["daemons"]["web"]["wanted"] == 4
        assert len(found["instances"]) == 4
        assert cluster.ask(other, "history/last/replay")[1]["same"]
        state = cluster.ask(one, "schedule")[1]["data"]["state"]
        epoch = cluster.status(leader)["epoch"]

        def asked() -> dict[str, bool]:
            path = tmp_path / one / "rendered.txt"
            elements = json.loads(path.read_text() or "[]") if path.exists() else []
            return {element["node"]: element["ready"] for element in elements}

        wait_until(lambda: len(asked()) == 3 and all(asked().values()), "all nodes to be asked")
        for name in (one, other):
            cluster.states(name, {leader: "dead"})
        cluster.kill(leader)
        wait_until(lambda: asked().get(leader) is False, "the dead node not to be asked any more")
        new = cluster.wait_leader()
        assert new != leader
        assert cluster.status(new)["epoch"] > epoch
        assert cluster.ask(new, "schedule")[1]["data"]["state"]["site"]["overrides"] == state["site"]["overrides"]
        wait_until(lambda: leader not in asked(), "its instances to be placed elsewhere")


@pytest.mark.slow
def test_without_a_key_nodes_do_not_answer_for_each_other(tmp_path: Path) -> None:
    with running_cluster(tmp_path, *THREE) as cluster:
        leader = cluster.wait_leader()
        one = followers(cluster, leader)[0]
        status, answer = cluster.ask(one, "action", {"role": "site", "action": "restart"})
        assert (status, answer["leader"]) == (503, f"{cluster.address[leader]}:{cluster.port}")
        assert cluster.ask(leader, "action", b"{", **{"Content-Type": "application/json"})[0] == 400
        assert cluster.ask(leader, "action", b"{}", **{"Content-Type": "text/plain"})[0] == 415
        half = b'{"role": "\\ud800"}'
        assert cluster.ask(leader, "action", half)[0] == 400, "half a character used to end the leader"
        assert cluster.leaders() == [leader]
        report = wait_until(lambda: (cluster.ask(leader, "nodes")[1] or {})[one]["report"])

        def told_of_a_bad_one() -> bool:
            assert cluster.ask(leader, "node_report", {**report, "instances": 7})[0] == 400
            return "`$.instances`" in cluster.status(leader)["errors"].get("nodes", "")

        wait_until(
            told_of_a_bad_one, "its error, before a good one of another node takes it back: all have one address here"
        )
        assert cluster.ask(leader, "node_report", report)[0] == 200
        assert "nodes" not in cluster.status(leader)["errors"], "it stayed as long as the leader"
        for query in (f"since={'9' * 30}", f"last={'9' * 5000}"):
            assert cluster.ask(leader, f"logs/deployments?{query}")[0] == 400
        assert cluster.ask(leader, "delivery/runtime/site/x")[0] == 400
        wait_until(lambda: cluster.ask(leader, "logs/changes")[1], "the first schedule")
        with next((tmp_path / leader / "log/changes").iterdir()).open("a") as file:
            file.write("2026-03-1 cut off\n")
        assert cluster.ask(leader, "logs/changes")[0] == 200


def test_a_node_never_becomes_more_open(tmp_path: Path) -> None:
    """HUP while keys or tokens were being replaced used to make every stranger admin."""
    keys, tokens = tmp_path / "cluster.key", tmp_path / "tokens.yaml"
    viewer, first = make_token("vic", "viewer")
    operator, second = make_token("oli", "operator", roles_allowed=("site*",))
    admin, third = make_token("ada", "admin")
    old, new = generate_key(), generate_key()
    private(keys, old + "\n")
    private(tokens, first + second + third)
    with running_cluster(tmp_path, *THREE) as cluster:

        def ask(name: str, path: str, token: str, body: Any = None, **headers: str) -> tuple[int, Any]:
            return cluster.ask(name, path, body, Authorization=f"Bearer {token}", **headers)

        def leader_of(name: str) -> str | None:
            found = (ask(name, "status", viewer)[1] or {}).get("leader") or {}
            return found.get("hostname")

        leader = wait_until(lambda: len({leader_of(name) for name in THREE}) == 1 and leader_of("alpha"), "a leader")
        wait_until(lambda: ask("alpha", "schedule", viewer)[0] == 200, "a schedule")
        scale = {"role": "site", "action": "scale", "daemon": "web", "count": 4}
        assert cluster.ask("alpha", "status")[0] == 401
        assert ask("alpha", "action", viewer, scale)[0] == 403
        assert ask("alpha", "action", operator, {**scale, "role": "db"})[0] == 403
        assert ask("alpha", "action", operator, scale, Origin="http://evil.example")[0] == 403
        assert ask("alpha", "restore", operator, {"hash": "00"})[0] == 403
        assert ask("alpha", "action", operator, scale)[1]["ok"], "handed on with the operator's name"
        changes = cluster.directory / leader / "log/changes"
        wait_until(
            lambda: any("scaled to 4 (by oli)" in file.read_text() for file in changes.glob("*.log")),
            "the change",
            tolerate=FileNotFoundError,
        )

        def audited(**what: Any) -> bool:
            lines = [one for name in THREE for one in ask(name, f"audit?node={name}", admin)[1]]
            return any(what.items() <= one.items() for one in lines)

        for who, what in (("vic", {"status": 403}), ("oli", {"status": 403}), ("oli", {"result": "answered"})):
            wait_until(lambda who=who, what=what: audited(who=who, **what), f"a line of {who}")

        def reload() -> None:
            """Have all read everything anew, and wait until the leader has heard all of them since."""
            before = {name: cluster.log(name).count("reloaded") for name in THREE}
            for name in THREE:
                cluster.signal(name, signal.SIGHUP)
            wait_until(lambda: all(cluster.log(name).count("reloaded") > before[name] for name in THREE), "new content")
            since = time.monotonic()

            def heard() -> bool:
                asked, nodes = time.monotonic(), ask(leader, "nodes", viewer)[1]
                return all(node["silence_ms"] < 1000 * (asked - since) for node in nodes.values())

            wait_until(heard, "packets that are sealed and understood")

        for lines in (f"{old}\n{new}\n", f"{new}\n{old}\n", f"{new}\n"):  # a new key, without losing a leader
            keys.write_text(lines)
            reload()
        assert [cluster.ask("alpha", "login", {"token": "ada.x"})[0] for _ in range(11)] == [401] * 10 + [429]
        good = tokens.read_text()
        (tmp_path / "too-long").symlink_to("x" * 300)
        for spoil in (
            tokens.unlink,
            keys.unlink,
            lambda: private(keys, "nonsense\n"),
            lambda: (tmp_path / "too-long").replace(keys),  # root, too, may not look at it
        ):
            spoil()
            reload()
            for name in THREE:
                wait_until(lambda name=name: "tokens" in ask(name, "status", viewer)[1]["errors"], "the error")
                assert cluster.ask(name, "status")[0] == 401
            assert {leader_of(name) for name in THREE} == {leader}
            for file, text in ((tokens, good), (keys, f"{new}\n")):
                file.unlink(missing_ok=True)
                private(file, text)
        tokens.write_text("[]\n")
        wait_until(lambda: ask("alpha", "status", viewer)[0] == 401, "all tokens to be revoked")


@pytest.mark.slow
def test_reports_are_for_one_node_and_good_once(tmp_path: Path) -> None:
    """A captured report used to be good on every other node, and for a minute on the same."""
    text = generate_key() + "\n"
    private(tmp_path / "cluster.key", text)
    purpose = ClusterKeys.parse(text, "key").purpose("node-report")
    with running_cluster(tmp_path, *THREE) as cluster:
        leader = cluster.wait_leader()
        cluster.wait_stable()
        one, other = followers(cluster, leader)
        report = wait_until(lambda: (cluster.ask(leader, "nodes")[1] or {})[one]["report"])

        def signed(document: Any, sender: str = one, to: str = leader) -> tuple[bytes, dict[str, str]]:
            body = json.dumps(document).encode()
            header = sign(purpose, method="POST", path="/v1/node_report", body=body, node_id=cluster.id(sender),
                          to=cluster.id(to), now=time.time())  # fmt: skip
            return body, {"Authorization": header}

        body, headers = signed(report)
        assert cluster.ask(other, "node_report", body, **headers)[0] == 401
        assert cluster.ask(leader, "node_report", body, **headers)[0] == 200
        assert cluster.ask(leader, "node_report", body, **headers)[0] == 401
        cluster.signal(leader, signal.SIGHUP)  # it used to forget what it had seen
        wait_until(lambda: "reloaded" in cluster.log(leader), "new content")
        assert cluster.ask(leader, "node_report", body, **headers)[0] == 401
        for bad in (
            {**report, "instances": 7},
            {**report, "machine": {"labels": ["a list used to fail every round of the cluster"]}},
            {**report, "id": cluster.id(other)},
        ):
            body, headers = signed(bad)
            assert cluster.ask(leader, "node_report", body, **headers)[0] == 400
        assert cluster.ask(leader, "nodes")[1][one]["report"]["instances"] == report["instances"]


@pytest.mark.slow
def test_a_leader_that_was_stopped_follows(tmp_path: Path) -> None:
    private(tmp_path / "cluster.key", generate_key() + "\n")
    settings = "election: {message-timeout: [6s, 8s], unresponsive-after: 10m}\n"
    with running_cluster(tmp_path, *THREE, settings=settings) as cluster:
        cluster.wait_stable()
        leader = cluster.wait_leader()
        cluster.signal(leader, signal.SIGSTOP)
        one = followers(cluster, leader)[0]
        assert cluster.ask(one, "roles")[0] == 200, "it is asked in vain, and closes no connection either"
        cluster.states(one, {leader: "dead"})
        assert cluster.ask(one, f"status?node={leader}")[0] == 503
        cluster.states(one, {})
        new = wait_until(lambda: (found := cluster.wait_leader(followers(cluster, leader))) != leader and found)
        cluster.signal(leader, signal.SIGCONT)
        assert cluster.wait_leader() == new
        events = cluster.ask(leader, "election")[1]["events"]
        assert [event["to"] for event in events].count("Leader") == 1, "it did not lead again"


@pytest.mark.slow
def test_a_scheduler_that_fails_on_the_leader_only_makes_another_lead(tmp_path: Path) -> None:
    settings = SETTINGS + "scheduler: {fail-limit: 3s}\n"
    with running_cluster(tmp_path, *THREE, settings=settings) as cluster:
        leader = cluster.wait_leader()
        cluster.wait_stable()
        cluster.write(leader, "scheduler/v1/main.py", "def scheduler(input):\n  raise ValueError\n")
        new = wait_until(lambda: (found := cluster.wait_leader()) != leader and found)
        wait_until(lambda: cluster.status(new)["errors"] == {}, "nothing wrong there")
        assert cluster.processes[leader].poll() is None


@pytest.mark.slow
def test_a_new_leader_whose_scheduler_raises_changes_nothing(tmp_path: Path) -> None:
    on_every_node = SITE.replace("instances: 3", "instances: {per-node: 1}")  # also on one that starts late
    with running_cluster(tmp_path, *THREE, roles=on_every_node) as cluster:
        leader = cluster.wait_leader()
        wait_until(
            lambda: all((tmp_path / name / "rendered.txt").exists() for name in THREE), "an instance on every node"
        )
        known = cluster.wait_stable()
        rest = followers(cluster, leader)
        nodes = cluster.ask(leader, "schedule")[1]["data"]["nodes"]

        def rendered(name: str) -> bool:
            path = tmp_path / name / "rendered.txt"
            return path.exists() and json.loads(path.read_text()) == nodes[name]["roles"]["site"]["daemons"]

        wait_until(lambda: all(rendered(name) for name in rest))
        for name in rest:
            cluster.write(name, "scheduler/v1/main.py", "def scheduler(input):\n  raise ValueError\n")
        wait_until(lambda: all(cluster.status(name)["scheduler"]["engine"] == "python" for name in rest))
        cluster.kill(leader)
        new = wait_until(lambda: (found := cluster.wait_leader()) != leader and found)
        wait_until(lambda: "ValueError" in cluster.status(new)["errors"].get("scheduler", ""))
        (other,) = followers(cluster, new)
        wait_until(lambda: cluster.status(other)["schedule_status"] == "waiting")
        assert cluster.ask(other, "schedule")[1]["hash"] == known
        assert all(rendered(name) for name in rest)


def test_an_old_schedule_comes_back(tmp_path: Path) -> None:
    with running_cluster(tmp_path, "alpha", settings=ALONE) as cluster:
        cluster.wait_leader()
        first = cluster.wait_stable()
        action = {"role": "site", "action": "scale", "daemon": "web", "count": 5}
        assert cluster.ask("alpha", "action", action)[1]["ok"]
        assert len(cluster.ask("alpha", "schedules")[1]) >= 2
        assert cluster.ask("alpha", f"diff?from={first[:12]}&to=now")[1]["changes"]
        assert cluster.ask("alpha", "restore", {"hash": first[:12]})[0] == 200
        wait_until(lambda: "overrides" not in cluster.ask("alpha", "schedule")[1]["data"]["state"]["site"])


@pytest.mark.slow
def test_with_certificates_tokens_and_transfer_workers_are_served(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    token, entry = make_token("ada", "admin")
    private(tmp_path / "cluster.key", generate_key() + "\n")
    private(tmp_path / "tokens.yaml", entry)
    cert, key = tmp_path / "cert.pem", tmp_path / "key.pem"
    cluster = Cluster(tmp_path, ["alpha", "beta"])
    names = ",".join(f"IP:{address}" for address in cluster.address.values())
    words = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"]
    words += ["-subj", "/CN=test", "-addext", f"subjectAltName={names}", "-keyout", str(key), "-out", str(cert)]
    subprocess.run(words, check=True, capture_output=True)
    for name in cluster.names:
        cluster.write(name, "verwalter.yaml", f"{SETTINGS}tls: {{cert: {cert}, key: {key}, ca: {cert}}}\n")
    try:
        cluster.start()
        agents = [Client(f"https://{cluster.address[name]}:{cluster.port}", token, ca=cert) for name in cluster.names]

        def schedules() -> bool:
            with contextlib.suppress(ClientError):
                found = {agent.get("/v1/status")["schedule_id"] for agent in agents}
                return len(found) == 1 and None not in found
            return False

        wait_until(schedules, "one schedule, fetched with TLS")
        action = {"role": "site", "action": "scale", "daemon": "web", "count": 4}
        assert all(agent.send_action(action)["ok"] for agent in agents)

        keys = ClusterKeys.read(tmp_path / "cluster.key")
        monkeypatch.setattr(ClusterKeys, "read", lambda: keys)
        check_transfer_workers(cluster, agents[0])
    finally:
        cluster.close()
        print(cluster.log("alpha")[-3000:])


def check_transfer_workers(cluster: Cluster, agent: Client) -> None:
    """A worker on alpha reports to the leader, and downloads a backup from beta, but only from a trusted one."""
    wait_until(lambda: all(node["report"] for node in agent.get("/v1/nodes").values()), "the nodes' reports")
    own_volumes = cluster.directory / "alpha/var/volumes.json"
    wait_until(own_volumes.exists)
    peers = {name: Peer(id=node["id"], address=node["address"]) for name, node in agent.get("/v1/nodes").items()}
    worker = Agents(Order(id="0" * 16, node="alpha", steps=[], peers=peers), own_volumes)

    def reported() -> Any:
        worker.report(Progress(stage=10))
        return agent.get("/v1/nodes")["alpha"]["report"]["volume_operations"]

    assert wait_until(reported) == {"0" * 16: {"stage": 10}}
    backup = cluster.directory / "beta/var/backups/site/data/20261224T180000Z.dump"
    backup.parent.mkdir(parents=True)
    backup.write_text("rows")
    downloaded = io.BytesIO()
    worker.download(SimpleNamespace(volume="site/data", id=backup.name, node="beta"), downloaded)
    assert downloaded.getvalue() == b"rows"

    without_ca = cluster.directory / "without-ca.json"
    without_ca.write_text(json.dumps({"agent": {"port": cluster.port, "tls": True}}))
    with pytest.raises(ClientError, match="CERTIFICATE_VERIFY_FAILED"):
        Agents(worker.order, without_ca).exchange("beta", b"data")


def test_others_are_let_in_only_with_keys(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, ["alpha"])
    try:
        cluster.start(flags=["--host", "0.0.0.0"])
        assert cluster.processes["alpha"].wait(60) == 6
        assert "verwalter-ctl key generate" in cluster.log("alpha")
    finally:
        cluster.close()
