"""The daily commands against a scripted cluster, and those that need none."""

import contextlib
import json
import shutil
import signal
import subprocess
from enum import IntEnum
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
import yaml

from manor import cli
from manor.cli.project import ProjectSelection
from manor.cli.services import cp
from manor.cli.services.container_requests import ContainerResponse, SignalInstances
from manor.config.errors import ManorError
from manor.deploy.client.snapshot import ClusterView
from manor.deploy.compose.local.background import BackgroundRun, LocalService, RunState
from manor.deploy.compose.records import recorded_external_volumes
from manor.deploy.deployment.plan.review import check_manual_counts
from manor.deploy.deployment.runs.one_off import OneOff, deployed_setup, plan_one_off
from manor.deploy.provision.clusters import Cluster, ClusterFile
from manor.host.kernel.signal_numbers import LinuxSignal
from manor.model.declaration import Daemon, Placement
from manor.model.ingress.routes import declared_routes
from manor.model.reports import CommandContainer
from manor.model.responses import Leader, NodeInfo, Problem, Status
from manor.model.role_state import Setup
from manor.model.schedule_parts import Schedule
from manor.model.views.releases import ReleaseInfo
from tests.deploy.client.responses import decoding, release_base

SETUPS = {"db": {"image": "db.1", "config": "/c", "volumes": ["data"]}, "web": {"image": "web.1", "config": "/c"}}


def schedule():
    state = {
        "version": "v3",
        "version_ts": 0,
        "previous": "v1",
        "slots": {"a": {"version": "v3", "daemons": SETUPS}},
        "overrides": {"db": {"count": 0, "ts": 0, "by": "ann"}},
    }
    role = {
        "sandbox": "shop",
        "version": "v3",
        "versions": ["v3", "v2", "v1"],
        "failed_versions": {"v2": {"reason": "crashed"}},
    }
    return {
        "roles": {"shop": role, "removed": {"version": None}},
        "nodes": {"a": {"roles": {"shop": {"daemons": {"web-a": {"daemon": "web", "instances": 1}}}}}},
        "state": {"shop": state, "_cluster": {"volumes": {"shop/data": {"host": "b", "ts": 0}}}},
    }


def nodes(*running):
    instances = {name: {"state": "ready", "since": 0, "image": ""} for name in running}
    report = {"id": "a", "hostname": "a", "at": 0, "instances": instances}
    return msgspec.convert({"a": {"report": report}, "b": {"report": report | {"instances": {}}}}, dict[str, NodeInfo])


@pytest.fixture
def manor(tmp_path, monkeypatch, capsys):
    """Run a command in a project; returns its status and output. No action may be sent."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "compose.yaml").write_text(
        "name: shop\nservices:\n  web: {image: 'web:${TAG:-1}'}\n  tool: {image: tool, profiles: [debug]}\n"
    )
    envelope = {"data": schedule()}
    responses = {"/v1/schedule": envelope, "/v1/nodes": nodes("shop/web-a.0"), "/v1/releases/shop": {}}
    responses["/v1/nodes?brief=1"] = responses["/v1/nodes"]
    responses["/v1/delivery/base/shop/v3"] = release_base({})
    responses["/v1/status"] = Status(leader=Leader(hostname="a"))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(Cluster, "any_agent", lambda _: SimpleNamespace(get=decoding(responses.__getitem__)))
    # These bind the name when they are imported, and would keep the patch for later tests.
    import_module("manor.cli.projects.deploy")
    import_module("manor.cli.projects.push")
    monkeypatch.setattr("manor.cli.project.choose_cluster", lambda _: Cluster("live", tmp_path, ClusterFile()))

    def run(words):
        try:
            status = cli.main(words.split())
        except SystemExit as ended:
            status = ended.code
        return status, "".join(capsys.readouterr())

    run.responses = responses
    return run


@pytest.mark.parametrize(("reported", "shown"), [("completed", "completed"), ("failed", "failing")])
def test_a_service_that_stays_stopped(reported, shown):
    known = nodes("shop/web-a.0")
    known["a"] = msgspec.structs.replace(known["a"], state="alive")
    instances = known["a"].report.instances
    instances["shop/web-a.0"] = msgspec.structs.replace(instances["shop/web-a.0"], state=reported)
    assert ClusterView(Schedule(schedule()), known).services("shop")["web"].state == shown


def test_ps_lists_stopped_services_and_who_stopped_them(manor, monkeypatch):
    assert [line.split()[:3] for line in manor("ps")[1].splitlines()[1:]] == [
        ["db", "stopped", "0/0"],
        ["web", "running", "1/1"],
    ]
    assert "stopped by ann, overrides the file" in manor("ps db")[1]
    assert [one["manual_count"] for one in json.loads(manor("ps --json")[1])] == [0, None]
    assert manor("ps -q --status exited") == (0, "db\n")
    assert manor("ps --format json") == manor("ps --json")
    monkeypatch.chdir("/")
    assert manor("ps --services") == (0, "shop/db\nshop/web\n")


@pytest.mark.parametrize(("severity", "state"), [("critical", "failing"), ("warning", "running")])
def test_ps_shows_a_ready_service_that_fails_its_requests(manor, severity, state):
    routes = declared_routes("shop/web", {"domains": ["shop.test:8000"]})
    manor.responses["/v1/schedule"]["data"]["network"] = {"ingress": msgspec.to_builtins(routes)}
    problem = Problem(
        since=0,
        remedy="",
        kind="requests_failing",
        severity=severity,
        role="shop",
        subject="web",
        message="shop: web fails 50%",
    )
    manor.responses["/v1/problems"] = {"at": 0, "problems": [problem]}
    row = manor(f"ps --status {state}")[1].splitlines()[1]
    assert row.split()[:3] == ["web", state, "1/1"] and row.endswith("  web fails 50%")


def test_ps_lists_jobs_and_one_off_containers(manor):
    commands = {
        "shop/cmd.web-a.7": CommandContainer(since=1, label="web-run-1"),
        "shop/cmd.tool.8": CommandContainer(since=1, job="shop.tool.1"),
        "blog/cmd.web.9": CommandContainer(since=1),
    }
    known = manor.responses["/v1/nodes"]
    known["a"] = msgspec.structs.replace(
        known["a"], report=msgspec.structs.replace(known["a"].report, commands=commands)
    )
    runs = [line.split() for line in manor("ps")[1].splitlines() if "-run-" in line]
    assert [(row[0][:9], row[4], row[6]) for row in runs] == [
        ("web-run-1", "a", "one-off,"),
        ("tool-run-", "a", "job,"),
    ]
    assert [run["name"] for run in json.loads(manor("ps web --json")[1])[0]["runs"]] == ["web-run-1"]
    assert "-run-" not in manor("ps --status stopped")[1]


def test_a_service_is_not_stopped_while_a_node_still_reports_it():
    assert ClusterView(Schedule(schedule()), nodes("shop/db-a.0")).services("shop")["db"].state == "stopping"


def test_a_deployment_warns_of_a_manual_count():
    (warning,) = map(str, check_manual_counts(Schedule(schedule()), "shop", {"db", "web"}))
    assert "db was stopped by ann" in warning and "`manor start shop/db` starts it" in warning


def test_releases_show_changes_and_evidence(manor):
    evidence = {"service": "web", "old": {"requests": 90}, "new": {"requests": 40, "errors": 20, "crashes": 1}}
    verdict = {"version": "v3", "compared_with": "v1", "outcome": "worse", "since": 0, "evidence": [evidence]}
    release = {"version": "v3", "result": "current", "verdict": verdict, "periods": [{"since": 0}], "follows": "v1"}
    release["changes"] = [{"service": name, "kind": "updated"} for name in "abcde"]
    manor.responses["/v1/releases/shop/history"] = msgspec.convert([release], list[ReleaseInfo])
    listing = manor("releases")[1]
    assert "worse  updated a, updated b, updated c, 2 more" in listing
    assert "web: 20 of 40 requests failed (before: 0 of 90), 1 crash (before: 0)" in listing
    assert "changes since v1:\n  updated a" in manor("releases v3")[1]
    assert manor("releases v9") == (1, "manor releases: shop has no release v9; `manor releases` lists them\n")


@pytest.mark.parametrize(
    ("words", "status", "message"),
    [
        ("scale web=2 wbe=1", 1, "no deployed service `wbe`; it has db, web"),
        ("-p staging stop", 1, "`staging` is not deployed"),
        ("stop -p staging shop/web", 2, "not in the project `staging`"),
        ("down", 1, "would stop all of shop on the cluster `live`; confirm it with --yes"),
        ("down -v", 1, "shop and delete the volume shop/data for good on the cluster `live`; confirm it with --yes"),
        ("--dry-run down -v --yes", 0, "would stop all of shop and delete the volume shop/data for good"),
        ("down web", 2, "use `manor stop web`"),
        ("kill wbe", 1, "no deployed service `wbe`"),
        ("ps --local", 1, "shop does not run on this machine"),
        ("pull", 2, "use `manor deploy --pull`"),
        ("run tol", 1, "no service `tol`; it has db, web, tool"),
    ],
)
def test_a_refusal_is_one_line_and_changes_nothing(manor, words, status, message):
    result = manor(words)
    assert result[0] == status and message in result[1] and result[1].count("\n") == 1


def test_down_deletes_volumes_only_for_the_typed_name_and_never_an_external_one(manor, monkeypatch, tmp_path):
    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    monkeypatch.setattr("builtins.input", lambda: "y")
    status, output = manor("down -v")
    assert status == 1 and output.endswith("manor down: not confirmed; nothing was changed\n")
    with open(tmp_path / "compose.yaml", "a") as file:
        file.write("  db: {image: db, volumes: ['rows:/rows']}\nvolumes: {rows: {external: true, name: data}}\n")
    assert manor("down -v --dry-run") == (0, "would stop all of shop on the cluster `live`\n")
    external = recorded_external_volumes(ProjectSelection().compose, ())
    manor.responses["/v1/delivery/base/shop/v3"]["release"]["external_volumes"] = external
    monkeypatch.chdir("/")
    assert manor("down -p shop -v --dry-run") == (0, "would stop all of shop on the cluster `live`\n")


@pytest.mark.parametrize(("text", "number"), [("usr1", "10"), ("SIGCONT", "18"), ("PWR", "30"), ("12", "12")])
def test_kill_sends_the_signal_numbers_of_linux_from_any_system(manor, monkeypatch, text, number):
    sent = []

    def call_nodes(_context, requests):
        sent.append(requests)
        return {"a": ContainerResponse(names=["shop/web-a.0"])}

    monkeypatch.setattr("manor.cli.projects.kill.call_nodes", call_nodes)
    monkeypatch.setattr("manor.cli.projects.kill.require_access", lambda *_: None)
    with monkeypatch.context() as macos:
        macos.setattr("signal.Signals", IntEnum("Signals", {"SIGUSR1": 30, "SIGCONT": 19, "SIGSYS": 12}))
        assert manor(f"kill -s {text} web")[0] == 0
    assert sent == [{"a": SignalInstances(sandbox="shop", instances=["shop/web-a.0"], signal=int(number))}]


def test_the_table_of_signals_is_that_of_linux():
    assert {number.name: number for number in LinuxSignal} == {number.name: number for number in signal.Signals}


def test_down_keeps_the_volumes_of_a_removed_role_in_the_same_sandbox(manor):
    manor.responses["/v1/schedule"]["data"]["roles"]["removed"]["sandbox"] = "shop"
    status, output = manor("down -v --dry-run")
    assert status == 1 and "shares its sandbox with removed" in output


def test_a_project_that_also_runs_locally_is_not_confused_with_the_clusters(manor, monkeypatch):
    state = RunState(pid=0, start_time=0, boot_id="", services={"web": LocalService(service="web", state="running")})
    monkeypatch.setattr(BackgroundRun, "state", lambda _: state)
    monkeypatch.setattr(BackgroundRun, "is_running", lambda _: True)
    assert manor("ps -q --local") == (0, "web\n")
    assert manor("ps -q")[1].startswith("db\nweb\nusing the cluster `live`")
    status, output = manor("down -v --yes")
    assert status == 2 and "choose with --local or `--cluster live`" in output
    for words in ("stop", "kill", "restart", "exec web ls", "run web ls"):
        status, output = manor(words)
        assert status == 2 and "confirm that with `--cluster live`" in output, words
    assert "no deployed service `wbe`" in manor("stop --cluster live wbe")[1]


def test_a_path_is_not_taken_for_a_local_project(manor, tmp_path):
    (precious := tmp_path / "app/output").parent.mkdir()
    precious.touch()
    status, output = manor(f"down --local -v --yes -p {precious.parent}")
    assert status == 1 and "is not a project name" in output and precious.exists()


def test_the_local_project_has_the_name_of_the_override_file(manor, tmp_path):
    (tmp_path / "compose.override.yaml").write_text("name: shop-dev\n")
    assert manor("down --local --dry-run") == (0, "would stop shop-dev on this machine\n")
    assert manor("down --dry-run") == (0, "would stop all of shop on the cluster `live`\n")


def test_config_prints_the_resolved_project(manor, monkeypatch):
    monkeypatch.setenv("TAG", "2")
    assert yaml.safe_load(manor("config")[1])["services"]["web"]["image"] == "web:2"
    assert manor("--profile debug config --services") == (0, "tool\nweb\n")
    assert manor("config --profiles --json") == (0, '["debug"]\n')
    assert manor("config -q") == manor("config --images -o list") == (0, "")
    assert Path("list").read_text() == "web:2\n"


@pytest.mark.parametrize(
    "keys",
    [
        "privileged: true",
        "gpus: all",
        "volumes: ['/var/run/docker.sock:/var/run/docker.sock']",
        "x-manor: {routes: [{domain: a.test, port: 80, scheme: HTTPS}]}",
        "no_such_key: 1",
    ],
)
def test_a_quiet_config_refuses_what_a_deployment_refuses(manor, keys):
    Path("compose.yaml").write_text(f"name: shop\nservices: {{web: {{image: web, {keys}}}}}")
    status, refusal = manor("config -q")
    assert status == 1 and "compose.yaml:2:" in refusal
    assert manor("deploy --show") == (1, refusal.replace("manor config", "manor deploy"))


def test_a_quiet_config_leaves_the_sandbox_to_the_cluster(manor):
    Path("compose.yaml").write_text("name: shop\nservices: {web: {image: web, mem_limit: 64g, volumes: ['/etc/a:/a']}}")
    assert manor("config -q") == (0, "")


def test_bash_completes_commands_and_their_options(manor):
    complete = 'COMP_WORDS=(manor "$@"); COMP_CWORD=$#; _shtab_manor; echo "${COMPREPLY[@]}"'
    script = f"{manor('completion bash')[1]}\n{complete}"
    lines = ("rol", "logs --tai", "node dra", "logs --file /pro")
    found = [subprocess.check_output(["bash", "-c", script, "", *line.split()], text=True) for line in lines]
    assert found == ["rollback\n", "--tail\n", "drain\n", "/proc\n"]


def test_a_one_off_container_runs_where_its_volume_is():
    def plan(data, service, reachable="ab"):
        view = ClusterView(Schedule(data), nodes())
        return plan_one_off(view, "shop", service, deployed_setup(view, "shop", service), reachable)

    data = schedule()
    assert plan(data, "web") == OneOff("a", "shop", "web-a")
    assert plan(data, "db") == OneOff("b", "shop", "db", ("db.1", "/c"))
    with pytest.raises(ManorError, match="must run on b, which has its volume"):
        plan(data, "db", "a")
    silent = ClusterView(Schedule(data), nodes() | {"b": NodeInfo(state="unmanaged")})
    with pytest.raises(
        ManorError, match="does not respond, where `db` has its volume; run `systemctl start verwalter`"
    ):
        plan_one_off(silent, "shop", "db", deployed_setup(silent, "shop", "db"), "ab")
    data["state"]["_cluster"]["volumes"]["shop/data"]["lock"] = {"id": "1", "reason": "a move", "until_ts": 0}
    with pytest.raises(ManorError, match=r"locked \(a move\)"):
        plan(data, "db")
    data["state"]["_cluster"]["volumes"]["shop/data"] = {"host": "b", "ts": 1, "confirmed": True, "awaits_dump": True}
    with pytest.raises(ManorError, match="run `manor deploy` first"):
        plan(data, "db")


def test_a_one_off_container_obeys_the_constraints_while_their_node_is_dead(monkeypatch):
    declared = {"tool": Daemon(placement=Placement(require=("host=b",)))}
    monkeypatch.setattr("manor.deploy.deployment.runs.one_off.declared_daemons", lambda *_: declared)

    def plan(nodes):
        return plan_one_off(
            ClusterView(Schedule(schedule()), nodes), "shop", "tool", Setup(image="i", config="/c"), "ab"
        )

    assert plan(nodes()).node == "b"
    with pytest.raises(ManorError, match="must run on a live node that its constraints allow"):
        plan(nodes() | {"b": NodeInfo(state="dead")})


def test_a_one_off_container_follows_a_shipped_volume_that_was_written_to():
    def node(volumes=()):
        setup = Setup(image="web.1", config="/c", volumes=list(volumes), shipped_volumes=["files"])
        return plan_one_off(ClusterView(Schedule(data), nodes()), "shop", "tool", setup, "ab").node

    data = schedule()
    pins = data["state"]["_cluster"]["volumes"]
    assert node() == "a"
    data["roles"]["shop"]["volumes"] = {"data": "b"}
    assert node() == "b", "its first write should be beside the other volumes"
    del data["roles"]["shop"]["volumes"]
    pins["shop/files"] = {"host": "b", "ts": 0}
    assert node() == "b"
    pins["shop/data"]["host"] = "a"
    assert node(["data"]) == "a", "as for its instances, a named volume counts more"


@pytest.mark.parametrize(
    ("words", "cluster", "arguments"),
    [
        ("site migrate -- --fake", None, ["--fake"]),
        ("site migrate a -- --cluster b", None, ["a", "--", "--cluster", "b"]),
        ("--cluster live site migrate a", "live", ["a"]),
    ],
)
def test_a_declared_command_is_named_after_its_role(manor, monkeypatch, words, cluster, arguments):
    commands = {"site": {"commands": {"migrate": {}}}}
    response = {"data": {"roles": {"site": {}}, "nodes": {"a": {"roles": commands}}}}
    responses, calls = {"/v1/schedule": response, "/v1/nodes": {}}, []
    monkeypatch.setattr(Cluster, "any_agent", lambda _: SimpleNamespace(get=decoding(responses.__getitem__)))
    monkeypatch.setattr("manor.cli.projects.run.reachable_hosts", lambda _: {"a": None})

    def run_container(context, _project, _service, plan, flags, words):
        calls.append((context.options.cluster, plan, flags, words))
        return 0

    monkeypatch.setattr("manor.cli.projects.run._run_container", run_container)
    assert manor(f"run {words}") == (0, "")
    assert calls == [(cluster, OneOff("a", "site", "migrate"), ["--tee"], arguments)]


@pytest.mark.system
def test_cp_replaces_a_file_that_is_mounted_by_itself(tmp_path):
    for name in ("new", "in the volume", "mounted"):
        (tmp_path / name).write_text(name)
    mount = ["unshare", "--mount", "sh", "-ec", 'mount --bind "$1" "$2"; shift 2; exec "$@"', "sh"]
    inside = [*mount, tmp_path / "in the volume", tmp_path / "mounted"]
    cp.upload(lambda words: [*inside, *words], str(tmp_path / "new"), str(tmp_path / "mounted"))
    assert (tmp_path / "in the volume").read_text() == "new"


@pytest.mark.parametrize("copy", [cp.upload, cp.download])
@pytest.mark.parametrize(("target", "mode"), [("to", 0o600), ("to/a file", 0o700), ("to/new", 0o600)])
def test_cp_copies_a_file_in_an_image_without_tar(copy, target, mode, tmp_path):
    for directory in ("bin", "to"):
        (tmp_path / directory).mkdir()
    for program in ("sh", "cat", "chmod", "mv", "rm", "stat", "wc"):
        (tmp_path / "bin" / program).symlink_to(shutil.which(program))
    (tmp_path / "to/a file").write_text("the earlier version")
    (tmp_path / "a file").write_bytes(b"\0\xff")
    (tmp_path / "a file").chmod(mode)
    copy(lambda words: ["env", f"PATH={tmp_path}/bin", *words], str(tmp_path / "a file"), str(tmp_path / target))
    copied = tmp_path / ("to/a file" if target == "to" else target)
    assert (copied.read_bytes(), copied.stat().st_mode & 0o777) == (b"\0\xff", mode)


@pytest.mark.system
@pytest.mark.parametrize("copy", [cp.upload, cp.download])
def test_cp_leaves_a_replaced_file_to_its_owner(copy, tmp_path):
    for name in ("new", "old"):
        (tmp_path / name).write_text(name)
    shutil.chown(tmp_path / "old", 33, 34)
    copy(list, str(tmp_path / "new"), str(tmp_path / "old"))
    status = (tmp_path / "old").stat()
    assert ((tmp_path / "old").read_text(), status.st_uid, status.st_gid) == ("new", 33, 34)


@pytest.mark.system
@pytest.mark.parametrize("is_mounted", [False, True])
@pytest.mark.parametrize("sessions", [1, 2])
@pytest.mark.parametrize("arriving", [0, 1000, 1 << 20])
def test_an_interrupted_cp_leaves_the_old_file_or_the_whole_new_one(tmp_path, is_mounted, sessions, arriving):
    """The connection carries only so many sessions, and so many bytes in each."""
    new, old = tmp_path / "new", tmp_path / "old"
    new.write_bytes(b"n" * 5000)
    old.write_bytes(b"old")
    shutil.chown(old, 33, 34)
    mount = ["unshare", "--mount", "sh", "-ec", 'mount --bind "$0" "$0"; exec "$@"', old] * is_mounted
    opened = []

    def inside(words):
        opened.append(words)
        if len(opened) > sessions:
            raise KeyboardInterrupt
        return [*mount, "sh", "-c", f'head -c {arriving} | "$@"', "sh", *words]

    is_whole = sessions == 2 and arriving > 5000
    with contextlib.nullcontext() if is_whole else pytest.raises((KeyboardInterrupt, cp.CopyFailed)):
        cp.upload(inside, str(new), str(old))
    assert old.read_bytes() == (new.read_bytes() if is_whole else b"old")
    assert (old.stat().st_uid, old.stat().st_gid) == (33, 34)
    assert sorted(tmp_path.iterdir()) == [new, old]


@pytest.mark.parametrize("copy", [cp.upload, cp.download])
def test_cp_follows_dockers_rules_for_names(copy, tmp_path):
    """This machine stands in for the container."""
    (tmp_path / "from/sub").mkdir(parents=True)
    (tmp_path / "from/sub/-a b").write_text("text")
    (tmp_path / "to").mkdir()
    for source, target in [("from", "to"), ("from", "to/new"), ("from/.", "to"), ("from/sub/-a b", "to/file")]:
        copy(list, f"{tmp_path}/{source}", f"{tmp_path}/{target}")
    files = {
        str(path.relative_to(tmp_path / "to")): path.read_text()
        for path in (tmp_path / "to").rglob("*")
        if path.is_file()
    }
    assert files == dict.fromkeys(["from/sub/-a b", "new/sub/-a b", "sub/-a b", "file"], "text")
    with pytest.raises((ManorError, FileNotFoundError)):
        copy(list, f"{tmp_path}/missing", f"{tmp_path}/to/other")
    assert sorted(path.name for path in (tmp_path / "to").iterdir()) == ["file", "from", "new", "sub"]
