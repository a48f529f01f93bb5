"""Every command that changes a project takes the path of plan, show, execute and verify, with every kind of mount."""

import io
import json
import os
import sys
from dataclasses import dataclass

import pytest
from msgspec.structs import replace

from manor import cli
from manor.cli.projects import deploy, scale
from manor.config.findings import Finding, Severity
from manor.deploy.deployment import change
from manor.deploy.deployment.assemble import native_project, provenance
from manor.deploy.deployment.assemble.from_images import release_of
from manor.deploy.deployment.execute import upload
from manor.deploy.deployment.execute.scaling import send_counts
from manor.deploy.deployment.plan import planner
from manor.deploy.deployment.plan.requests import describe_restore
from manor.deploy.deployment.plan.steps import Order, Wanted
from manor.deploy.deployment.state import ProjectState
from manor.deploy.provision.clusters import Cluster, ClusterFile
from manor.model.release import ReleaseSpec
from manor.model.volumes.pin import VolumePin
from manor.vagga.steps.image_config import image_volume_name
from tests.deploy.client.clock import VirtualClock
from tests.deploy.deployment.planned_cluster import PlannedCluster


@dataclass(frozen=True)
class Mount:
    config: str  # of /data, with NAME for its volume
    order: str
    has_data: bool = True
    declared: str = ""
    volume: str = "data"


MOUNTS = {
    "none": Mount("", "overlap", has_data=False),
    "anonymous": Mount("{}", "overlap", has_data=False),
    "named": Mount("{name: NAME}", "stop-first"),
    "read-only": Mount("{name: NAME, read-only: true}", "overlap"),
    "start-first": Mount("{name: NAME}", "overlap", declared="update-order: start-first"),
    "database": Mount("{name: NAME}", "stop-first", declared="update-order: start-first"),
    "image": Mount("{name: NAME, adopts: true}", "stop-first", volume=image_volume_name("app", "/data")),
    "shipped": Mount("{name: NAME, ship: /files}", "overlap", has_data=False),
    "shipped-written": Mount("{name: NAME, ship: /files}", "stop-first"),
}


@dataclass(frozen=True)
class Case:
    arguments: str
    step: str
    instances: int = 1  # afterwards
    after: str = ""  # the command that comes first


CASES = {
    "deploy": Case("--no-build", "replace app (ORDER)"),
    "rollback": Case("", "replace app (ORDER)", after="deploy --no-build --yes"),
    "restart": Case("shop/app", "restart app (ORDER)"),
    "scale": Case("shop/app=2", "scale app from 1 to 2", instances=2),
    "stop": Case("shop/app", "stop app", instances=0),
    "kill": Case("shop/app", "stop app", instances=0),
    "start": Case("shop/app", "start app", after="stop shop/app"),
}

# Any other command of the registry needs a case.
WITHOUT_A_PLAN = {
    "leave the cluster's instances as they are": "init up config releases maintenance ps logs exec top cp tunnel pages"
    " status alerts doctor login token ci user env key certificate sandbox push encrypt package demo completion",
    "continue an update that `manor deploy` has planned": "proceed",
    "act on nodes": "setup node storage",
    "only remove a whole project": "down wait",
    "deploy through `manor deploy`, or start dependencies as declared": "run",
    "have the plans of `volume_operations`, and need real nodes": "backup volumes",
}
EXEMPT = {name for names in WITHOUT_A_PLAN.values() for name in names.split()}
COMMANDS = [name for name in cli.SUBCOMMANDS if name not in EXEMPT]


class Project:
    """A deployed project with one service, whose next image is built."""

    def __init__(self, directory, kind, capsys):
        self.kind = kind
        self.mount = MOUNTS[kind]
        self.cluster = PlannedCluster(
            directory / "runtime", is_written=self.mount.has_data, is_database=kind == "database"
        )
        self._directory = directory
        self._capsys = capsys
        self._builds = 0

    def build(self, *, service="app", volume=None):
        self._builds += 1
        image = f"image{self._builds}"
        text = "executable: /app\n"
        if self.mount.config:
            text += f"volumes: {{/data: !Volume {self.mount.config.replace('NAME', volume or self.mount.volume)}}}"
        (self._directory / image / "config").mkdir(parents=True)
        (self._directory / image / f"config/{service}.yaml").write_text(text)
        (self._directory / "release.yaml").write_text(f"role: {{daemons: {{{service}: {{{self.mount.declared}}}}}}}")
        (self._directory / "manor.yaml").write_text(f"roles: {{shop: {{image: ./{image}, release: release.yaml}}}}")

    def manor(self, words, status=0):
        """Run a command, and return its output."""
        self.cluster.changes.clear()
        self.cluster.has_overlapped = False
        result = cli.main(words.split())
        output = "".join(self._capsys.readouterr())
        assert result == status, f"exit status {result}: {output}"
        return output

    def prepare(self, command):
        """Bring about the state that a command's case needs, and return its words."""
        assert command in CASES, f"`manor {command}` has to call `accept_changes`, and needs a case here"
        if CASES[command].after:
            self.manor(CASES[command].after)
        return f"{command} {CASES[command].arguments}"


@pytest.fixture
def kind():
    return "named"


@pytest.fixture
def project(tmp_path, monkeypatch, capsys, kind):
    project = Project(tmp_path, kind, capsys)
    saved = Cluster("live", tmp_path, ClusterFile())
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setenv("COMPOSE_PROJECT_NAME", "shop")
    monkeypatch.setenv("CI", "true")
    monkeypatch.setattr(Cluster, "any_agent", lambda _: project.cluster)
    monkeypatch.setattr("manor.cli.project.choose_cluster", lambda _: saved)
    monkeypatch.setattr(deploy, "choose_cluster", lambda _: saved)
    monkeypatch.setattr(upload, "deliver_all", project.cluster.deliver_all)
    monkeypatch.setattr("manor.deploy.client.wait.clock", VirtualClock())
    monkeypatch.setattr("manor.cli.projects.kill.require_access", lambda *_: None)
    project.build()
    project.manor("deploy --no-build --no-follow")
    project.build()
    return project


def check_plan(project, command):
    words = project.prepare(command)
    if (command, project.kind) == ("scale", "database"):
        for options in ("--dry-run", "--yes"):
            assert "runs a database server" in project.manor(f"{words} {options}", 1)
            assert not project.cluster.changes
        return
    is_hazard = (command, project.kind) == ("scale", "image")
    words += " --yes" * is_hazard
    plan = project.manor(f"{words} --dry-run")
    assert not project.cluster.changes, "a dry run has changed the cluster"
    output = project.manor(words)
    assert project.cluster.has_overlapped == ("(overlap)" in plan), "the scheduler has taken another order"
    assert f"shop: would {CASES[command].step.replace('ORDER', project.mount.order)}" in plan.splitlines()
    assert project.cluster.changes
    assert project.cluster.view().services("shop")["app"].ready == CASES[command].instances
    assert ("hazard:" in plan) == ("hazard:" in output) == is_hazard
    assert "warning" not in plan + output


def check_renamed_volume(project, command):
    project.build(volume="other")
    words = project.prepare(command)
    has_data = project.mount.has_data
    assert "shop: would" in project.manor(f"{words} --dry-run", int(has_data))
    output = project.manor(words, int(has_data))
    assert bool(project.cluster.changes) != has_data
    if has_data:
        assert f"`{project.mount.volume}`" in output and "`other`" in output
        assert "hazard: shop: `app` would start on" in project.manor(f"{words} --yes")
        assert project.cluster.changes


def check_crash(project, command):
    words = project.prepare(command)
    project.cluster.is_crashing = True
    assert "exit status 3" in project.manor(words, 1)


@pytest.mark.parametrize("kind", MOUNTS)
@pytest.mark.parametrize("command", COMMANDS)
def test_a_command_does_what_its_dry_run_prints(project, command):
    check_plan(project, command)


@pytest.mark.parametrize("kind", MOUNTS)
@pytest.mark.parametrize("command", ["deploy", "rollback"])
def test_another_volume_is_a_hazard_if_the_old_one_has_data(project, command):
    check_renamed_volume(project, command)


@pytest.mark.parametrize("command", ["deploy", "rollback"])
def test_only_allow_empty_tells_the_leader_to_accept_an_empty_database(project, command):
    def permitted():
        return [change.get("allow_empty") for change in project.cluster.changes if isinstance(change, dict)]

    project.build(volume="other")
    words = project.prepare(command)
    assert "there is no service `db`; known are app" in project.manor(f"{words} --allow-empty db", 1)
    assert "hazard" not in project.manor(f"{words} --allow-empty app")
    assert permitted() == [["app"]]
    project.build(volume="third")
    assert "hazard" in project.manor("deploy --no-build --yes")
    assert permitted() == [None]


@pytest.mark.parametrize("command", [name for name, case in CASES.items() if case.instances])
def test_a_command_fails_if_its_service_does(project, command):
    check_crash(project, command)


@pytest.mark.parametrize("kind", MOUNTS)
def test_a_restore_stops_the_services_that_mount_the_volume(project):
    lines = describe_restore(project.cluster, [f"shop/{project.mount.volume}", "blog/data"])
    assert lines == ["shop: would stop app while its data is replaced"] * ("NAME" in project.mount.config)


@pytest.mark.parametrize("command", ["deploy", "scale", "stop", "start"])
def test_repeating_a_command_has_an_empty_plan(project, command):
    words = project.prepare(command)
    project.manor(words)
    assert project.manor(f"{words} --dry-run").splitlines()[-1] in ("nothing has changed", "nothing would change")


def test_a_removed_project_is_compared_with_the_release_that_ran_last(project):
    project.build(volume="other")
    project.manor("deploy --no-build --yes")
    project.manor("rollback --yes")
    project.cluster.send_action({"role": "shop", "action": "remove"})
    assert "instead of the volume `data`" in project.manor("deploy --no-build --strict", 1)


def test_a_hazard_of_the_source_counts_only_if_the_release_changes(project, monkeypatch):
    def release_with_findings(*arguments):
        return replace(release_of(*arguments), **findings)

    monkeypatch.setattr(native_project, "release_of", release_with_findings)
    findings = {"hazards": ("DB is lost",)}
    assert "shop: DB is lost" in project.manor("deploy --no-build --strict", status=1)
    assert "shop: DB is lost" in project.manor("deploy --no-build --yes")
    assert "nothing has changed" in project.manor("deploy --no-build --strict")
    findings = {"has_new_needs": True}
    assert "would replace v" in project.manor("deploy --no-build --strict --dry-run")


def test_a_rollback_across_a_rename_stops_first(project):
    project.build(service="db")
    project.manor("deploy --no-build --strict")
    plan = project.manor("rollback --dry-run").splitlines()
    assert "whether the schema has changed" in plan[0]
    assert plan[2:] == ["shop: would add app (stop-first)", "shop: would remove db (stop-first)"]
    project.manor("rollback --strict")
    assert not project.cluster.has_overlapped


@pytest.mark.parametrize(("host", "order"), [("node1", Order.STOP_FIRST), ("node2", None)])
def test_a_shipped_directory_is_handed_over_only_where_the_scheduler_binds_it(host, order):
    def release(name):
        return {"daemons": {name: {"image": "i", "named_volumes": [name], "shipped_volumes": ["files"]}}}

    pins = {f"shop/{name}": VolumePin(host="node1", ts=1) for name in ("old", "new")}
    pins["shop/files"] = VolumePin(host=host, ts=1)
    state = ProjectState(
        name="shop", version="v1", release=ReleaseSpec.read(release("old")), volumes=frozenset({"files"}), pins=pins
    )
    plan = planner.make_plan(state, Wanted(release=ReleaseSpec.read(release("new"))))
    assert [step.order for step in plan.services] == [order, order]


@pytest.mark.parametrize(("key", "order"), [("same", Order.STOP_FIRST), ("other", Order.OVERLAP)])
def test_a_service_that_hands_its_layers_over_stops_first(key, order):
    def release(image, layer_key):
        web = {"image": image, "config": "/config/service.yaml", "layer_key": layer_key}
        return ReleaseSpec.read({"daemons": {"web": web}, "role": {"daemons": {"web": {"listen": [80]}}}})

    state = ProjectState(name="shop", version="v1", release=release("shop-web.1", "same"), declares_itself=True)
    plan = planner.make_plan(state, Wanted(release=release("shop-web.2", key)))
    assert [step.order for step in plan.services] == [order]


@pytest.mark.parametrize(("reply", "status"), [("y\n", 0), ("\n", 1), ("", 1)])
def test_a_terminal_shows_the_plan_and_asks_about_a_hazard(project, monkeypatch, reply, status):
    project.build(volume="other")
    project.manor("deploy --no-build --yes")
    monkeypatch.delenv("CI")
    monkeypatch.setattr(os, "isatty", lambda _: True)
    monkeypatch.setattr(sys, "stdin", io.StringIO(reply))
    output = project.manor("rollback", status)
    assert "would stop mounting the volume `other`" in output and "Continue anyway?" in output
    assert bool(project.cluster.changes) == (status == 0)


@pytest.mark.parametrize(("reply", "status"), [("y\n", 0), ("n\n", 1)])
def test_a_deployment_asks_once_about_all_hazards(project, monkeypatch, reply, status):
    project.build(volume="other")
    monkeypatch.setattr(
        provenance, "_check_checkout", lambda *_, **__: [Finding(Severity.HAZARD, "this checkout is older")]
    )
    monkeypatch.delenv("CI")
    monkeypatch.setattr(os, "isatty", lambda _: True)
    monkeypatch.setattr(sys, "stdin", io.StringIO(reply))
    monkeypatch.setattr(sys, "stderr", sys.stdout)
    shown, _ = project.manor("deploy --no-build", status).split("Deploy anyway?")
    assert shown.count("hazard: this checkout is older") == shown.count("hazard: shop: `app` would start on") == 1
    assert bool(project.cluster.changes) == (status == 0)
    if status == 0:
        repeated = project.manor("deploy --no-build")
        assert "this checkout is older" in repeated and "anyway?" not in repeated


@pytest.mark.parametrize(("option", "builds"), [("", 0), ("--strict", 0), ("--yes", 1)])
def test_a_script_learns_of_a_hazard_of_the_source_before_the_build(project, monkeypatch, option, builds):
    monkeypatch.setattr(
        provenance, "_check_checkout", lambda *_, **__: [Finding(Severity.HAZARD, "this checkout is older")]
    )
    monkeypatch.setattr(native_project, "build_role_images", lambda *_: print("building"))
    monkeypatch.setattr(sys, "stderr", sys.stdout)
    before, *after = project.manor(f"deploy {option}", 1 - builds).split("building")
    assert "hazard: this checkout is older" in before
    assert len(after) == builds and "older" not in "".join(after)


def test_a_hazard_goes_to_standard_error_or_is_an_event(project, capsys):
    project.build(volume="other")
    project.cluster.changes.clear()
    assert cli.main(["deploy", "--no-build"]) == 1
    output, errors = capsys.readouterr()
    assert "hazard" not in output and errors.startswith("hazard: shop: `app` would start on")
    assert cli.main(["deploy", "--no-build", "--json"]) == 1
    events = map(json.loads, capsys.readouterr().out.splitlines())
    assert [event["severity"] for event in events if "severity" in event] == ["hazard", "error"]
    assert not project.cluster.changes


def test_each_step_names_its_conditions_also_if_it_seems_done():
    state = ProjectState(name="shop", instances={"web": 1, "db": 1}, manual_counts={"idle": 0, "api": 2})
    plan = planner.make_plan(state, Wanted(counts={"web": 3, "idle": 0, "api": 2}, restarted=("db",)))
    assert list(plan.describe()) == ["would scale web from 1 to 3", "would restart db"]
    assert plan.counts == plan.goal.counts == {"web": 3, "idle": 0, "api": 2}
    assert (plan.goal.ready, plan.goal.served, plan.goal.version) == (["db"], ["web", "db", "api"], None)


def test_a_service_that_restarts_with_another_is_replaced_once():
    def release(image):
        return ReleaseSpec.read({"daemons": {"db": {"image": image}, "web": {"image": "w", "restarts_with": ["db"]}}})

    def steps(**wanted):
        return [(step.action.name, step.service) for step in planner.make_plan(state, Wanted(**wanted)).services]

    state = ProjectState(name="shop", version="v1", release=release("old"), instances={"db": 1, "web": 1})
    assert steps(release=release("new")) == [("REPLACE", "db"), ("REPLACE", "web")]
    assert steps(restarted=("db",)) == steps(restarted=("web", "db")) == [("RESTART", "db"), ("REPLACE", "web")]
    assert steps(restarted=("web",)) == [("RESTART", "web")]


def test_a_release_that_the_node_does_not_show_is_not_called_safe():
    state = ProjectState(
        name="shop", version="v2", release=ReleaseSpec.read({"daemons": {}}), volumes=frozenset({"data"})
    )
    (hazard,) = planner.make_plan(state, Wanted(release=ReleaseSpec.read({}), rollback_to="v1")).hazards
    assert "release v1, so its volumes are unchecked" in hazard.message


@pytest.mark.parametrize(("target", "migrates"), [("v1", False), ("v3", True), ("v9", False), (None, True)])
def test_a_rollback_migrates_only_to_a_newer_release_that_has_not_served(target, migrates):
    release = {"commands": {"migrate": {"image": "i"}}, "role": {"commands": {"migrate": {"before-deploy": True}}}}
    state = ProjectState(name="shop", version="v2", release=ReleaseSpec.read(release), history=("v9",))
    plan = planner.make_plan(state, Wanted(release=ReleaseSpec.read(release), rollback_to=target))
    assert ("would run migrate" in plan.describe()) == migrates


@pytest.mark.parametrize("job", [{"schedule": "@daily"}, {"before-deploy": True}])
def test_a_new_job_whose_volumes_are_on_two_nodes_is_refused(job):
    pins = {"shop/a": VolumePin(host="node1", ts=1), "shop/b": VolumePin(host="node2", ts=1)}
    release = {"commands": {"job": {"image": "i", "named_volumes": ["a", "b"]}}, "role": {"commands": {"job": job}}}

    def plan(**deployed):
        state = ProjectState(name="shop", sandbox="shop", volumes=frozenset("ab"), pins=pins, **deployed)
        return planner.make_plan(state, Wanted(release=ReleaseSpec.read(release)))

    with pytest.raises(planner.DeployFailed, match="manor volumes move shop/b node1"):
        plan()
    assert not plan(version="v1", release=ReleaseSpec.read(release)).hazards


def test_a_service_whose_volumes_are_on_two_nodes_is_refused():
    def plan(host):
        pins = {"shop/a": VolumePin(host="node1", ts=1), "shop/b": VolumePin(host=host, ts=1)}
        state = ProjectState(name="shop", sandbox="shop", volumes=frozenset("ab"), pins=pins)
        release = {"daemons": {"app": {"image": "i", "named_volumes": ["a", "b"]}}}
        return planner.make_plan(state, Wanted(release=ReleaseSpec.read(release)))

    assert plan("node1").services
    with pytest.raises(planner.DeployFailed, match="first run `manor volumes move shop/b node1`"):
        plan("node2")


@pytest.mark.parametrize(("left", "is_hazard"), [("old", True), ("new", False), ("db.network", False)])
def test_a_service_that_returns_on_another_volume_is_a_hazard(left, is_hazard):
    state = ProjectState(
        name="shop", version="v2", release=ReleaseSpec.read({"daemons": {}}), volumes=frozenset({left})
    )
    plan = planner.make_plan(
        state, Wanted(release=ReleaseSpec.read({"daemons": {"db": {"image": "i", "named_volumes": ["new"]}}}))
    )
    assert [(hazard.service, hazard.volume) for hazard in plan.hazards] == [("db", "old")] * is_hazard


@pytest.mark.parametrize(("second", "hazards"), [("/data/a", [("db2", "data")]), ("/data/b", [])])
def test_two_servers_on_one_directory_are_a_hazard(second, hazards):
    def server(directory):
        mounts = {"/data": {"volume": "data", "databases": [directory]}}
        return {"image": "i", "named_volumes": ["data"], "volume_mounts": mounts}

    release = {"daemons": {"db": server("/data/a"), "db2": server(second)}}
    plan = planner.make_plan(ProjectState(name="shop"), Wanted(release=ReleaseSpec.read(release)))
    assert [(hazard.service, hazard.volume) for hazard in plan.hazards] == hazards


def skip_the_plan(session, changes, *_):
    send_counts(session.connection, "shop", changes[0].wanted.counts)


@pytest.mark.parametrize(
    ("defect", "check", "command", "symptom"),
    [
        ((scale, "accept_changes", skip_the_plan), check_plan, "stop", "a dry run has changed"),
        ((planner, "_update_order", lambda *_: Order.OVERLAP), check_plan, "restart", "another order"),
        ((planner, "find_hazards", lambda *_, **__: []), check_renamed_volume, "deploy", "exit status 0"),
        ((change, "verify_goals", lambda *_, **__: None), check_crash, "scale", "exit status 0"),
    ],
)
def test_a_planted_defect_is_found(project, monkeypatch, defect, check, command, symptom):
    monkeypatch.setattr(*defect)
    with pytest.raises(AssertionError, match=symptom):
        check(project, command)


PASSWORD = {"basic-auth": {"me": "{SHA}" + "a" * 27 + "="}}
OFFICE = {"allow": ["203.0.113.0/24"]}


def serving(*routes, **keys):
    web = {"routes": [{"domain": "shop.test"} | route for route in routes]} | keys
    return ReleaseSpec.read({"daemons": {"web": {"image": "i"}}, "role": {"daemons": {"web": web}}})


@pytest.mark.parametrize(
    ("running", "other", "lost"),
    [
        (serving(PASSWORD), serving({}), "shop.test: password"),
        (serving(PASSWORD | OFFICE), serving(PASSWORD), "shop.test: allow list"),
        (serving({}, PASSWORD | {"path": "/admin"}), serving(domains=["shop.test:80"]), "shop.test/admin: password"),
        (serving(OFFICE), serving(OFFICE, {"path": "/api"}), "shop.test/api: allow list"),
        (serving(PASSWORD), serving(publish=["8080:80"]), "shop.test: password"),
        (serving({}, PASSWORD | {"path": "/admin"}), serving(publish=["8080:80"]), "shop.test/admin: password"),
        (serving(PASSWORD), serving({"domain": "old.test"}), "shop.test: password"),
        (serving(PASSWORD), serving(PASSWORD | {"domain": "old.test"}), None),
        (serving(PASSWORD), serving(publish=["127.0.0.1:8080:80"]), None),
        (serving(PASSWORD), serving({"redirect": "other.test"}), None),
        (serving(PASSWORD), serving(), None),
        (serving({}), serving(PASSWORD), None),
    ],
)
@pytest.mark.parametrize("rollback_to", ["v1", None])
def test_a_release_that_opens_a_protected_path_is_a_hazard(running, other, lost, rollback_to):
    state = ProjectState(name="shop", version="v2", release=running, declares_itself=True)
    hazards = planner.make_plan(state, Wanted(release=other, rollback_to=rollback_to)).hazards
    expected = [lost.replace(":", " would be served without its")] if lost else []
    assert [hazard.message.partition(";")[0] for hazard in hazards] == expected
