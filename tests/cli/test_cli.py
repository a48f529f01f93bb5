"""Tests of the `manor` command that need no other machine."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Any

import msgspec
import pytest

from manor import VERSION, cli
from manor.cli import project
from manor.cli.nodes import status
from manor.cli.services import logs, tunnel
from manor.cli.targets import find_manifest
from manor.config.errors import ManorError
from manor.deploy.provision.clusters import Cluster, ClusterFile, Host
from manor.http.client import Client, Failover, NoConnection


def test_an_unknown_subcommand_is_usage_and_help_lists_all(capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["deplyo"]) == 2
    assert "did you mean `deploy`?" in capsys.readouterr().err
    assert cli.main([]) == 2
    assert cli.main(["--help"]) == 0
    output = capsys.readouterr().out
    assert [name for name in cli.SUBCOMMANDS if f"\n  {name} " not in output] == []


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

    def get(agent: Client, *_: object) -> None:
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


def test_a_project_is_found_from_below_and_errors_have_a_place(tmp_path: Path) -> None:
    (tmp_path / "a/b").mkdir(parents=True)
    file = tmp_path / "manor.yaml"
    file.write_text("roles:\n  site: { image: deploy, release: release.yaml }\n")
    found = find_manifest(tmp_path / "a/b")
    assert found is not None and found[0] == tmp_path and list(found[1].roles) == ["site"]
    with pytest.raises(ManorError, match=r"manor\.yaml has no role `shop`; it has site"):
        project.wanted_roles(found[1], ["shop"])
    file.write_text("roles:\n  site: { release: release.yaml }\n")
    with pytest.raises(ManorError, match=rf"^{file}:2:\d+: .*image"):
        find_manifest(tmp_path)


# --- status, logs, doctor ---------------------------------------------------------------------------------------------


def test_status_says_first_what_is_wrong() -> None:
    nodes = {"a": {"state": "alive", "mode": {"mode": "active"}, "instances": 3}, "b": {"state": "dead"}}
    failed = {"v3": {"reason": "4 failures", "entries": ["web-b"]}}
    site = {"version": "v2", "versions": ["v3", "v2"], "ready": 2, "wanted": 4, "unplaced": {"web": 2}}
    roles = {"site": {**site, "failed_versions": failed}}
    found = {
        "leader": "a", "nodes": nodes, "roles": roles, "measured": {"load": {"a": 0.5}, "memory": {"a": 0.25}},
        "wrong": ["b is dead", "site: 2 of web cannot be placed", "site: v3 was rolled back: 4 failures"],
    }  # fmt: skip
    assert list(status.describe(found)) == [
        "! b is dead",
        "! site: 2 of web cannot be placed",
        "! site: v3 was rolled back: 4 failures",
        "",
        "NODE  STATE           LOAD  MEMORY  INSTANCES",
        "a     alive (leader)  0.5   25%     3",
        "b     dead            -     -       -",
        "",
        "ROLE  VERSION  READY  UPDATE",
        "site  v2       2/4",
    ]


def test_whoever_watches_or_follows_goes_on_with_another_node(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Just when one goes down somebody looks."""
    monkeypatch.setattr(Cluster, "any_agent", lambda _: Client("a", failover=Failover("a", lambda: "b")))
    monkeypatch.setattr(project, "choose_cluster", lambda _: Cluster("c", Path("/nonexistent"), ClusterFile()))
    monkeypatch.setattr(status, "REFRESH_S", 0.0)
    asked: list[str] = []

    def get(agent: Client, path: str, into: Any = Any) -> Any:
        asked.append(agent.failover.login())
        if asked[-1] == "a" and "nodes" not in path:
            agent.failover.note_failure()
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


def test_messages_of_ssh_are_shown_only_if_no_node_responds(tmp_path, capfd):
    ssh = tmp_path / "fake"
    ssh.write_text(r"""case "$*" in *booting) echo refused by peer >&2; exit 255 ;; esac
        read -r request; printf 'HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}'; exec cat >/dev/null""")
    hosts = tuple(Host(login=name, name=name, address="") for name in ("booting", "up"))
    assert Cluster("c", tmp_path, ClusterFile(hosts=hosts, ssh=f"sh {ssh}")).any_agent().through == "up"
    cause = "cannot connect to cluster `c`: booting: tunnel to booting, port 8379: refused by peer"
    remedy = "if SSH denies access, ask an administrator for a new login; if SSH works, `manor setup` starts manor"
    with pytest.raises(NoConnection, match=f"{cause}; {remedy}$"):
        Cluster("c", tmp_path, ClusterFile(hosts=hosts[:1], ssh=f"sh {ssh}")).any_agent()
    assert capfd.readouterr().err == ""


@pytest.mark.parametrize(("words", "token"), [([], "admin.saved"), (["--token-file=ci"], "ci.limited")])
def test_push_prefers_the_given_token_to_that_of_the_saved_cluster(tmp_path, monkeypatch, words, token):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "ci").touch(mode=0o600)
    (tmp_path / "ci").write_text("ci.limited\n")
    (tmp_path / "image").mkdir()
    used = []
    monkeypatch.setattr("manor.cli.projects.push.choose_cluster", lambda _: None)
    monkeypatch.setattr("manor.cli.projects.push.open_upload_channel", lambda *_: (Client("a", "admin.saved"), None))
    monkeypatch.setattr("manor.cli.projects.push.push", lambda _options, agent, _display: used.append(agent.token))
    assert cli.main(["push", "image", "--sandbox=shop", "--name=app.1", *words]) == 0
    assert used == [token]


def test_the_version_names_the_commit():
    head = subprocess.check_output(["git", "rev-parse", "HEAD"], cwd=Path(__file__).parent, text=True)
    program = Path(sys.executable).with_name("manor")
    assert subprocess.check_output([program, "--version"], text=True) == f"manor {VERSION} ({head[:8]})\n"
    assert subprocess.check_output([program, "version", "--short"], text=True) == f"{VERSION}\n"


def test_ctrl_c_during_the_imports_prints_no_traceback():
    program = """if True:
        import sys
        from manor import cli
        def interrupted(module):
            raise KeyboardInterrupt
        cli.import_module, sys.argv = interrupted, ["manor", "status"]
        sys.exit(cli.main())
    """
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert (result.returncode, result.stderr) == (130, "")


@pytest.mark.parametrize(
    ("variable", "prefers_saved", "used"),
    [("MANOR_TOKEN", False, "shell.1"), ("MANOR_TOKEN", True, "saved.1"), ("VERWALTER_TOKEN", False, "saved.1")],
)
def test_only_manor_token_wins_over_the_saved_token(tmp_path, monkeypatch, variable, prefers_saved, used):
    (tmp_path / "token").write_text("saved.1\n")
    monkeypatch.delenv("MANOR_TOKEN", raising=False)
    monkeypatch.setenv(variable, "shell.1")
    cluster = Cluster("c", tmp_path, ClusterFile(), prefers_saved_token=prefers_saved)
    assert cluster.agent(Host(login="a", name="a", address="")).token == used
