"""`explain`, `plan`, `history replay` and `simulate`, mostly through `verwalter-ctl`."""

from __future__ import annotations

import asyncio
import json
import sys
from argparse import Namespace
from pathlib import Path
from typing import Any, cast

import msgspec
import pytest

from manor.cli import run_verwalter_ctl
from manor.cli.verwalter_ctl import main
from manor.cli.verwalter_ctl.actions import ActionRefused, rerender
from manor.cli.verwalter_ctl.session import Session
from manor.deploy.provision.clusters import Cluster, ClusterFile, Host
from manor.http.client import Client
from manor.verwalter.scheduler import explain as insight
from manor.verwalter.scheduler.engines import Sources
from manor.verwalter.scheduler.history import History, Round
from manor.verwalter.scheduler.runner import Runner
from manor.verwalter.settings import History as HistorySettings
from manor.verwalter.settings import Scheduler
from tests.verwalter.cluster import ALONE, running_cluster
from tests.verwalter.scheduler.inputs import members_of
from tests.verwalter.scheduler.simulated_cluster import CLUSTER, after, answer_to, simulate, site
from tests.waiting import wait_until

EVENTS = """
- {at: 20s, version: {role: site, name: v2, like: v1}}
- {at: 21s, action: {role: site, action: start_update, version: v2}}
- {at: 60s, kill: n2}
"""


def test_a_hundred_rounds_made_again_elsewhere_are_the_same(tmp_path: Path) -> None:
    text, rounds = site(6), list[Round]()
    play = simulate(text, events=EVENTS)
    sources = Sources(directory="here", files={"roles.yaml": text.encode()})
    history = History(tmp_path, HistorySettings())
    decide = play._run

    def remember(document: dict[str, Any], explain: bool) -> Any:
        result = decide(document, explain)
        input = msgspec.Raw(msgspec.json.encode(document))
        rounds.append(Round(id=f"{document['now']}-{len(rounds)}", reason="", input=input, schedule=result.schedule))
        return result

    play._run = remember
    after(play, 2)
    while len(rounds) < 100:
        play.now += 500
        play.round()
    for one in rounds:
        history.add(one, sources)

    async def again() -> list[bool]:
        runner = Runner(sources, Scheduler(timeout=120))
        await runner.load()
        try:
            return [(await insight.replay(one, runner.run))["same"] for one in rounds]
        finally:
            await runner.close()

    assert all(asyncio.run(again()))
    assert history.read(rounds[-1].id) is not None
    assert len(history.ids()) < 50, "a round that decides nothing is not written"


def test_every_missing_instance_is_explained() -> None:
    cluster = CLUSTER.replace(
        "nodes: {n: {count: 3}}", "nodes: {a: {labels: {web: true}}, b: {labels: {web: true}}, c: {}}"
    )
    play = simulate(site(6, "placement: {require: [web], max-per-node: 1}"), cluster)
    play.images["b"] = {"site.1"}
    after(play, 0.2)
    document = play._input()
    document["nodes"]["a"]["report"]["instances"]["site/web-a.0"] |= {"state": "broken", "error": "exec: no such file"}
    result = play._run(document, True)
    found = insight.explanation("site", result.schedule, members_of(document["nodes"]), result)
    assert found["daemons"]["web"]["wanted"] == 6
    (missing,) = found["missing"]
    assert missing["count"] == 5
    assert missing["nodes"]["b"] == "image not there"
    assert missing["nodes"]["c"] == "require web"
    assert "max-per-node" in missing["nodes"]["a"]
    (running,) = found["instances"]
    assert (running["node"], running["state"], running["error"]) == ("a", "broken", "exec: no such file")


def test_an_update_says_what_it_waits_for() -> None:
    play = simulate(site(4, update="{steps: [{share: 50%, hold: manual}]}"), events=EVENTS.partition("- {at: 21s")[0])
    after(play, 0.4)
    assert answer_to(play, role="site", action="start_update", version="v2")["ok"]
    after(play, 1)
    result = play._run(play._input(), True)
    text = insight.explanation("site", result.schedule, members_of(play._input()["nodes"]), result)["update"]
    assert text == "v1 -> v2, share 50%; waits for somebody to run `manor proceed -p site`"


def test_a_policy_is_played_alike_each_time(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "v1").mkdir()
    (tmp_path / "v1/roles.yaml").write_text(site(6))
    cluster = tmp_path / "cluster.yaml"
    cluster.write_text(f"{CLUSTER}events:{EVENTS}")
    words = ["simulate", "policy", str(tmp_path / "v1"), "--cluster", str(cluster), "--minutes", "2"]
    said = []
    for _ in range(2):
        assert main(words) == 0
        said.append(capsys.readouterr().out)
    assert said[0] == said[1]
    assert "site: updated v1 -> v2" in said[0]
    assert "below the wanted count" in said[0]
    (tmp_path / "v1/roles.yaml").unlink()
    (tmp_path / "v1/main.py").write_text("def scheduler(input):\n  raise ValueError('broken')\n")
    assert main(words) == 7
    assert "broken" in capsys.readouterr().err


def test_files_are_checked_without_a_daemon(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "scheduler/v1").mkdir(parents=True)
    (tmp_path / "scheduler/v1/roles.yaml").write_text(site(6).replace("instances", "instnaces"))
    assert main(["validate", str(tmp_path)]) == 7
    assert "roles.yaml:9:" in capsys.readouterr().err
    (tmp_path / "scheduler/v1/roles.yaml").write_text(site(6))
    assert main(["validate", str(tmp_path)]) == 0
    tokens = tmp_path / "tokens.yaml"
    assert main(["token", "create", "ann", "--role", "viewer", "--file", str(tokens)]) == 0
    assert main(["token", "list", "--file", str(tokens)]) == 0
    assert "ann" in capsys.readouterr().out
    assert main(["token", "revoke", "ann", "--file", str(tokens)]) == 0
    assert main(["token", "create", "ann", "--file", str(tokens)]) == 2
    assert main(["--url", "http://127.0.0.1:9", "status"]) == 3


def test_a_cluster_is_reached_by_its_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    ssh = tmp_path / "ssh"  # answers as a node would, with what it was asked
    ssh.write_text(
        f"#!{sys.executable}\nimport json, socket, sys\n"
        "text = json.dumps([sys.argv[1:], socket.socket(fileno=0).recv(65536).decode()])\n"
        "sys.stdout.write(f'HTTP/1.1 200 OK\\r\\nConnection: close\\r\\n"
        "Content-Length: {len(text)}\\r\\n\\r\\n{text}')\n"
    )
    ssh.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    web1 = Host(login="root@web1", name="web1", address="10.0.0.1")
    kept = Cluster("shop", tmp_path / "manor/clusters/shop", ClusterFile(hosts=(web1,)))
    kept.save()
    kept.secret("token", lambda: "setup.secret\n")

    def asked(*words: str) -> Any:
        monkeypatch.setattr(sys, "argv", ["verwalter-ctl", "--json", *words])
        assert run_verwalter_ctl() == 0
        return json.loads(capsys.readouterr().out)

    words, request = asked("--cluster", "shop", "nodes")
    assert words[-5:] == ["-T", "-W", "127.0.0.1:8379", "--", "root@web1"]
    assert request.startswith("GET /v1/nodes ") and "Bearer setup.secret" in request
    assert asked("nodes", "--cluster", "shop") == [words, request], "as with the other commands"
    monkeypatch.setenv("VERWALTER_TOKEN", "ci.secret")
    assert "Bearer ci.secret" in asked("--cluster", "deploy@10.0.0.1", "nodes")[1], "of a cluster that is not kept"
    monkeypatch.setattr(sys, "argv", ["verwalter-ctl", "--cluster", "shpo", "nodes"])
    assert run_verwalter_ctl() == 2
    assert "unknown cluster `shpo`" in capsys.readouterr().err


def test_rerender_reaches_all_nodes_that_have_the_role(capsys: pytest.CaptureFixture[str]) -> None:
    """Only the node that was asked ran the commands: the others kept the old certificate."""
    sent = []

    class Asked:
        def get(self, path: str, _into: type) -> Any:
            if path == "/v1/nodes":
                return {
                    "a": {"state": "alive"},
                    "b": {"state": "alive"},
                    "c": {"state": "dead"},
                    "d": {"state": "alive"},
                }
            return {"balancer": {"nodes": ["a", "b", "c"]}, "site": {"nodes": ["d"]}}

        def send(self, _method: str, path: str, document: Any, _into: type) -> None:
            sent.append((path, document))

    session = Session(cast(Client, Asked()), json=False)
    rerender(session, Namespace(roles=["balancer"], node=None))
    assert sent == [(f"/v1/render?node={name}", {"roles": ["balancer"]}) for name in "ab"]
    assert "on a, b;" in capsys.readouterr().out
    with pytest.raises(ActionRefused, match="no role `nginx`; there are balancer, site"):
        rerender(session, Namespace(roles=["nginx"], node=None))


@pytest.mark.system
@pytest.mark.slow
def test_the_command_shows_a_running_cluster(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    settings = ALONE + "scheduler: {shadow: [v2]}\n"
    with running_cluster(tmp_path, "alpha", settings=settings) as cluster:
        text = (tmp_path / "alpha/etc/scheduler/v1/roles.yaml").read_text()
        other = cluster.write("alpha", "scheduler/v2/roles.yaml", text.replace("instances: 3", "instances: 4"))
        cluster.wait_leader()
        cluster.wait_stable()
        url = f"http://{cluster.address['alpha']}:{cluster.port}"

        def ctl(*words: str) -> tuple[int, str]:
            status = main(["--url", url, *words])
            said = capsys.readouterr()
            return status, said.out + said.err

        shown = (
            "status|nodes|roles|election|failed|explain site|history list|history replay last|schedule|schedule list"
        )
        for words in map(str.split, [*shown.split("|"), "deployments"]):
            status, said = ctl(*words)
            assert (status, "Traceback" in said) == (0, False), (words, said)
            assert ctl("--json", *words)[0] == 0
        wait_until(lambda: ctl("shadow", "diff", "v2")[0] == 0, "a run of the shadow")
        assert "~ nodes.alpha.roles.site.daemons.web-a.instances: 3 -> 4" in ctl("shadow", "diff", "v2")[1]
        assert "3 -> 4" in ctl("plan", "--scheduler", str(other.parent))[1]
        assert ctl("plan") == (0, "no difference\n")
        assert ctl("history", "replay", "last", "--scheduler", str(other.parent))[0] == 7
        assert ctl("scale", "site", "web", "5") == (0, "web scaled to 5\n")
        assert ctl("scale", "site", "wbe", "5")[0] == 1
        assert ctl("scale", "site", "web", "five")[0] == 2
        assert ctl("node", "alpha", "drain")[0] == 0
        assert ctl("node", "alpha", "active")[0] == 0
        assert ctl("explain", "nope")[0] == 1
        assert ctl("rerender", "site")[0] == 0
        wait_until(lambda: "5/5" in ctl("roles")[1], "all five to serve")
        cluster.write("alpha", "runtime/site/v0.yaml", "daemons: {web: {config: /config/web.yaml}}\n")
        wait_until(lambda: "version v0 cannot be used" in ctl("roles")[1], "a release without an image is seen")
        assert "missing required field `image`" in ctl("explain", "site")[1]
