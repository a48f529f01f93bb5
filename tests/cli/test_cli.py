"""The umbrella command, as far as no other machine is needed."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Mapping
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from urllib.parse import parse_qsl, urlsplit

import msgspec
import pytest

from manor import cli
from manor.cli import clusters, deploy, logs, project, status, tunnel
from manor.cli.clusters import Cluster, ClusterFile, Host
from manor.config.errors import ManorError
from manor.delivery.progress import LinesDisplay
from manor.delivery.push import read_release
from manor.http.client import Client, NoConnection, Refused


def test_an_unknown_subcommand_is_usage_and_help_lists_all(capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["pull"]) == 2
    assert "known are setup, deploy, status, logs, run, pages, push, doctor, demo" in capsys.readouterr().err
    assert cli.main([]) == 2
    assert cli.main(["--help"]) == 0
    said = capsys.readouterr().out
    assert all(f"  {name} " in said for name in cli.SUBCOMMANDS)


@pytest.mark.parametrize("name", cli.SUBCOMMANDS)
def test_every_subcommand_says_what_it_takes(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as ended:
        cli.main([name, "--help"])
    assert ended.value.code == 0
    assert capsys.readouterr().out.startswith(f"usage: manor {name} ")


def test_a_subcommand_is_imported_only_when_it_is_called() -> None:
    code = (
        "import sys, manor.cli; sys.exit(any(m.startswith(('manor.cli.', 'aiohttp', 'asyncio')) for m in sys.modules))"
    )
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


# --- clusters and projects --------------------------------------------------------------------------------------------


def test_a_cluster_is_kept_for_its_owner_only(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    with pytest.raises(
        ManorError, match=r"unknown cluster `shop`; create it with `manor setup HOST... --cluster shop`"
    ):
        Cluster.open("shop")
    made = Cluster.open("shop", create=True)
    made.file.hosts = (Host(login="root@a", name="a", address="10.0.0.1"),)
    made.save()
    assert made.secret("cluster.key", lambda: "first") == made.secret("cluster.key", lambda: "second") == "first"
    assert Cluster.open("shop").file == made.file
    modes = {path.name: path.stat().st_mode & 0o777 for path in (tmp_path / "manor/clusters/shop").iterdir()}
    assert modes == {"cluster.yaml": 0o600, "cluster.key": 0o600}
    assert (tmp_path / "manor/clusters/shop").stat().st_mode & 0o777 == 0o700


@pytest.mark.parametrize("name", ["my shop", "..", "a/b", "", "é"])
def test_a_cluster_has_a_name_that_its_daemons_take(name: str) -> None:
    """Else every machine would get the package first, and daemons that do not start."""
    with pytest.raises(ManorError, match="invalid cluster name"):
        Cluster.open(name, create=True)


def test_a_node_that_is_off_delays_no_command_much(monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[tuple[str | None, float]] = []
    slow = {"off"}

    def get(agent: Client, _: str) -> None:
        asked.append((agent.through, agent.answer_within_s))
        if agent.through in slow and (agent.through == "off" or agent.answer_within_s < 20):
            raise NoConnection("no answer")

    monkeypatch.setattr(Client, "get", get)
    hosts = tuple(Host(login=name, name=name, address="") for name in ("off", "on"))
    cluster = Cluster("c", Path("/nonexistent"), ClusterFile(hosts=hosts))
    found = cluster.any_agent()
    assert (found.through, found.answer_within_s) == ("on", 30)
    assert sum(within_s for through, within_s in asked if through == "off") <= 5
    slow.add("on")  # but one that only is slow is waited for
    assert cluster.any_agent().through == "on"


def test_an_update_begins_when_the_scheduler_has_seen_the_release() -> None:
    role = {"version": "v1", "versions": ["v1"]}
    answers = [role, role, {"version": "v1", "versions": ["v2", "v1"]}]
    agent = cast(Client, SimpleNamespace(get=lambda _: {"site": answers.pop(0)}))
    release = deploy.Release("site", project.ProjectRole(image=""), Path(), "", {}, "v2")
    assert deploy.seen_release(agent, release)["versions"] == ["v2", "v1"]
    assert answers == []


def test_an_action_that_a_leader_has_lost_is_sent_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clusters, "ASK_AGAIN_S", 0.0)
    answers: list[Any] = [Refused("lost", 503, {}), Refused("no leader is known", 503, {}), {"ok": True}]

    class Agent:
        def send(self, *_: object) -> Any:
            answer = answers.pop(0)
            if isinstance(answer, Exception):
                raise answer
            return answer

    assert clusters.act(cast(Client, Agent()), role="site", action="restart") == {"ok": True}
    answers[:] = [Refused("not yours", 400, {})]
    with pytest.raises(Refused, match="not yours"):
        clusters.act(cast(Client, Agent()), role="site", action="restart")


def test_a_project_is_found_from_below_and_errors_have_a_place(tmp_path: Path) -> None:
    (tmp_path / "a/b").mkdir(parents=True)
    file = tmp_path / "manor.yaml"
    file.write_text("roles:\n  site: { image: deploy, release: release.yaml }\n")
    found = project.find_project(tmp_path / "a/b")
    assert found is not None and found[0] == tmp_path and list(found[1].roles) == ["site"]
    with pytest.raises(ManorError, match=r"manor\.yaml has no role `shop`; it has site"):
        project.wanted_roles(found[1], ["shop"])
    file.write_text("roles:\n  site: { release: release.yaml }\n")
    with pytest.raises(ManorError, match=rf"^{file}:2:\d+: .*image"):
        project.find_project(tmp_path)


# --- deploy -----------------------------------------------------------------------------------------------------------


def test_versions_count_up_within_a_day() -> None:
    now = datetime(2026, 12, 17, tzinfo=UTC)
    assert deploy.next_version({}, now) == "v20261217.1"
    present = {"site": {"version": "v20261217.2", "versions": ["v20261217.9", "v20261216.30"]}, "db": {"version": None}}
    assert deploy.next_version(present, now) == "v20261217.10"


@pytest.mark.parametrize(
    ("role", "expected"),
    [
        ({}, deploy.Progress("waits for v2 to begin")),
        ({"version": "v2", "ready": 1, "wanted": 4}, deploy.Progress("1 of 4 ready", 25)),
        (
            {"version": "v2", "ready": 0, "wanted": 4, "failed": {"a": "no user id"}},
            deploy.Progress("0 of 4 ready; a: no user id", 0),
        ),
        ({"version": "v2", "ready": 4, "wanted": 4}, deploy.Progress("v2, 4 of 4 ready", 100, done=True)),
        (
            {
                "version": "v1",
                "update": {"from": "v1", "to": "v2", "step": "share 20%", "waits_for": "hold until 9:17"},
            },
            deploy.Progress("share 20% to v2, waits for hold until 9:17"),
        ),
    ],
)
def test_progress_in_words(role: Mapping[str, Any], expected: deploy.Progress) -> None:
    assert deploy.progress(role, "v2") == expected


def test_an_update_that_turns_back_has_failed() -> None:
    role = {"version": "v1", "update": {"from": "v1", "to": "v2", "direction": "backward", "reason": "4 failures"}}
    assert deploy.progress(role, "v2").failure == "v2 was turned back: 4 failures"


def test_an_update_is_followed_on_another_node_when_one_goes_down(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clusters, "ASK_AGAIN_S", 0.0)
    monkeypatch.setattr(deploy, "POLL_S", 0.0)
    others: list[NoConnection | Client] = [NoConnection("all restart"), Client("b")]

    def any_agent(_: Cluster) -> Client:
        found = others.pop(0)
        if isinstance(found, Exception):
            raise found
        return found

    def get(agent: Client, _: str) -> Any:
        if agent.url == "a":
            raise NoConnection("it is off")
        return {"site": {"version": "v2", "ready": 1, "wanted": 1}}

    monkeypatch.setattr(Cluster, "any_agent", any_agent)
    monkeypatch.setattr(Client, "get", get)
    cluster = Cluster("c", Path("/nonexistent"), ClusterFile())
    assert deploy.follow_all(cluster, Client("a"), {"site": "v2"}, LinesDisplay(), follow=True) == 0
    others[:] = [NoConnection("for good")] * 3
    monkeypatch.setattr(clusters, "BACK_WITHIN_S", 0.0)
    with pytest.raises(NoConnection, match="for good"):
        deploy.follow_all(cluster, Client("a"), {"site": "v2"}, LinesDisplay(), follow=True)


def test_without_a_release_file_all_that_the_image_configures_is_released(tmp_path: Path) -> None:
    role = project.ProjectRole(image="./image")
    with pytest.raises(deploy.Failed, match="there is no /config/"):
        (tmp_path / "image/config").mkdir(parents=True)
        deploy.release_of(tmp_path, "site", role)
    for name, kind in {"web": "Daemon", "clean": "Command"}.items():
        (tmp_path / f"image/config/{name}.yaml").write_text(f"kind: {kind}\nexecutable: /bin/true\n")
    assert deploy.release_of(tmp_path, "site", role).metadata == {
        "commands": {"clean": {"config": "/config/clean.yaml", "image": "image"}},
        "daemons": {"web": {"config": "/config/web.yaml", "image": "image"}},
    }


def test_what_does_not_come_up_is_told_with_its_reasons(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(deploy, "FIRST_RELEASE_WITHIN_S", 0.0)
    role = {"sandbox": "shop", "nodes": [], "failed": {"node1": "`lithos_switch`: exit status 1; no such image"}}
    instances = {"shop/web-a.0": {"error": "no user id"}, "shop/web-a.1": {"error": None}, "x/y.0": {"error": "other"}}
    answers = {"/v1/roles": {"site": role}, "/v1/nodes": {"node2": {"report": {"instances": instances}}}}
    monkeypatch.setattr(Client, "get", lambda _, path: answers[path])
    cluster = Cluster("c", Path("/nonexistent"), ClusterFile())
    with pytest.raises(deploy.Failed) as caught:
        deploy.follow_all(cluster, Client("a"), {"site": "v1"}, LinesDisplay(), follow=True)
    assert str(caught.value).splitlines() == [
        "site: does not come up",
        "    node1: `lithos_switch`: exit status 1; no such image",
        "    node2 shop/web-a.0: no user id",
    ]
    assert "site: waits for v1 to begin; node1: `lithos_switch`: exit" in capsys.readouterr().out, "while it waits, too"


@pytest.mark.parametrize(("running", "before"), [("v5", "v2"), ("v2", "v1"), ("v0", "v2")])
def test_a_rollback_returns_to_what_was_good(running: str, before: str) -> None:
    """Not to a version between that was turned back, or that no scheduler could use."""
    role: dict[str, Any] = {
        "version": running, "versions": ["v6", "v5", "v4", "v3", "v2", "v1"],
        "failed_versions": {"v6": {}, "v4": {}}, "bad_versions": {"v3": "no daemons"},
    }  # fmt: skip
    if running == "v0":  # no longer listed
        role["failed_versions"] = {"v6": {}, "v5": {}, "v4": {}}
    assert deploy.previous_version("site", role) == before
    role["versions"] = ["v6", running]
    with pytest.raises(ManorError, match="there is no good version before"):
        deploy.previous_version("site", role)


def test_a_rollback_turns_an_update_back_that_is_under_way(monkeypatch: pytest.MonkeyPatch) -> None:
    """Just then it is needed most; another update would be refused."""
    update = {"from": "v1", "to": "v2", "direction": "forward"}
    answers = [
        {"version": "v1", "versions": ["v2", "v1"], "update": update},
        {"version": "v1", "update": update | {"direction": "backward"}, "ready": 3, "wanted": 4},
        {"version": "v1", "ready": 4, "wanted": 4, "failed_versions": {"v2": {}}},
    ]
    said: list[Any] = []
    monkeypatch.setattr(Client, "get", lambda *_: {"site": answers.pop(0)})
    monkeypatch.setattr(Client, "send", lambda *asked: said.append(asked[3]))
    monkeypatch.setattr(Cluster, "any_agent", lambda _: Client("a"))
    monkeypatch.setattr(deploy, "POLL_S", 0.0)
    monkeypatch.setattr(deploy, "choose_cluster", lambda _: Cluster("c", Path("/nonexistent"), ClusterFile()))
    found = Path(), project.Project(roles={"site": project.ProjectRole(image="")})
    monkeypatch.setattr(deploy, "find_project", lambda _: found)
    assert deploy.main(["--rollback"]) == 0
    assert said == [{"role": "site", "action": "revert"}]
    assert answers == []


def test_only_a_conflict_says_that_a_release_differs(monkeypatch: pytest.MonkeyPatch) -> None:
    release = deploy.Release("site", project.ProjectRole(image=""), Path(), "", {}, "v2")
    answers: list[Refused | None] = [None, Refused("other metadata", 409, {}), Refused("a full disk", 507, {})]

    def send(*_: object) -> None:
        if (answer := answers.pop(0)) is not None:
            raise answer

    monkeypatch.setattr(Client, "send", send)
    assert [deploy.differs(Client("a"), release, {"version": "v1"}) for _ in range(2)] == [False, True]
    with pytest.raises(Refused, match="a full disk"):
        deploy.differs(Client("a"), release, {"version": "v1"})


@pytest.mark.parametrize("text", ["daemons: [web]\n", "commands: web\n"])
def test_a_release_of_another_shape_is_told_with_its_place(tmp_path: Path, text: str) -> None:
    file = tmp_path / "site.yaml"
    file.write_text(text)
    with pytest.raises(ManorError, match=rf"^{file}:1:1: .* mapping"):
        read_release(file, "image")


def test_a_failed_release_is_told_with_the_last_words_of_what_failed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Others of the role go on writing, and the update may be over before anybody asks."""
    why = {"reason": "migrate failed: exit status 1", "entries": ["migrate"]}
    role = {"version": "v1", "nodes": ["a", "b"], "failed_versions": {"v2": why}}
    assert deploy.progress(role, "v2").failure == "v2 was turned back: migrate failed: exit status 1"
    said = {"a": [(2, "Traceback"), (2, "RuntimeError: \x1b[2Jno such table")], "b": [(1, "older")]}

    def get(_agent: Client, path: str, into: type[logs.OutputPage]) -> logs.OutputPage:
        question = dict(parse_qsl(urlsplit(path).query))
        assert (urlsplit(path).path, question["process"]) == ("/v1/logs/output/site", "migrate")
        lines = [{"at": at, "instance": "site/cmd.migrate", "text": text} for at, text in said[question["node"]]]
        return msgspec.convert({"lines": lines, "next": ""}, into)

    monkeypatch.setattr(Client, "get", get)
    assert deploy.last_words(Client("a"), "site", role, "v2").splitlines() == [
        "",
        "    b site/cmd.migrate: older",
        "    a site/cmd.migrate: Traceback",
        "    a site/cmd.migrate: RuntimeError: no such table",
    ]


# --- status, logs, doctor ---------------------------------------------------------------------------------------------


def test_status_says_first_what_is_wrong() -> None:
    nodes = {"a": {"state": "alive", "mode": {"mode": "active"}, "instances": 3}, "b": {"state": "dead"}}
    failed = {"v3": {"reason": "4 failures", "entries": ["web-b"]}}
    site = {"version": "v2", "versions": ["v3", "v2"], "ready": 2, "wanted": 4, "unplaced": {"web": 2}}
    roles = {"site": {**site, "failed_versions": failed}}
    found = {
        "leader": "a", "nodes": nodes, "roles": roles, "measured": {"load": {"a": 0.5}, "memory": {"a": 0.25}},
        "wrong": list(status.wrong({"leader": {"hostname": "a"}, "errors": {}}, nodes, roles)),
    }  # fmt: skip
    assert list(status.describe(found)) == [
        "! b is dead",
        "! site: 2 of web cannot be placed",
        "! site: v3 was rolled back: 4 failures",
        "",
        "NODE  STATE        LOAD  MEMORY  INSTANCES",
        "a     alive leads  0.5   25%     3",
        "b     dead         -     -       -",
        "",
        "ROLE  VERSION  READY  UPDATE",
        "site  v2       2/4",
    ]


def test_whoever_watches_or_follows_goes_on_with_another_node(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Just when one goes down somebody looks."""
    agents = [Client("a"), Client("b"), Client("b")]
    monkeypatch.setattr(Cluster, "any_agent", lambda _: agents.pop(0))
    for command in (status, logs):
        monkeypatch.setattr(command, "choose_cluster", lambda _: Cluster("c", Path("/nonexistent"), ClusterFile()))
    monkeypatch.setattr(status, "REFRESH_S", 0.0)
    asked: list[str] = []

    def get(agent: Client, path: str, into: Any = Any) -> Any:
        asked.append(agent.url)
        if agent.url == "a" and "nodes" not in path:
            raise NoConnection("it is off")
        if asked.count("b") > 4:
            raise KeyboardInterrupt
        if "output" in path:
            return msgspec.convert({"lines": [{"at": 1, "instance": "site/web.0", "text": "hello"}], "next": ""}, into)
        return msgspec.convert({"at": 0, "problems": []} if "problems" in path else {"c": {}}, into)

    monkeypatch.setattr(Client, "get", get)
    monkeypatch.setattr(Client, "ask", lambda *_: (_ for _ in ()).throw(NoConnection("no cantal")))
    assert status.main(["--watch"]) == 0
    assert "NODE" in capsys.readouterr().out
    agents[:] = [Client("a"), Client("b"), Client("b")]
    asked.clear()
    assert logs.logs(["site", "--follow"]) == 130
    assert "c site/web.0 | hello" in capsys.readouterr().out


def test_an_error_behind_a_tunnel_is_told_as_it_is(monkeypatch: pytest.MonkeyPatch) -> None:
    """It was taken for one of the tunnel, which was then opened once more."""
    here = Cluster("here", Path("/nowhere"), ClusterFile(ssh="sh -c 'exec sleep 60'"))
    monkeypatch.setattr(Cluster, "any_agent", lambda self: Client("a", through="root@a"))
    monkeypatch.setattr(Client, "ask", lambda *asked: None)
    with pytest.raises(NoConnection, match="no node answers"), tunnel.tunnel(here):
        raise NoConnection("no node answers")


def test_commands_reach_a_cluster_that_is_not_kept_by_any_of_its_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    found = project.choose_cluster("root@10.0.0.7")
    assert found.file == ClusterFile(hosts=(Host(login="root@10.0.0.7", name="10.0.0.7", address=""),))
