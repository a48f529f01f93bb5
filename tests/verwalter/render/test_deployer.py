"""Rendering, command execution and allowlists in a real daemon with a scripted scheduler."""

from __future__ import annotations

import http.client
import json
import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.verwalter.cluster import ALONE, SITE, Cluster, running_cluster
from tests.waiting import wait_until

pytestmark = pytest.mark.system

SETTINGS = ALONE + "render: {retry: 1s}\n"
AS_WRITTEN = "def scheduler(input):\n  return input['runtime'].get('made', {}).get('v1') or {}\n"


class Told:
    """A daemon and the schedule it was told."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.directory = cluster.directory
        self._number = 0

    def template(self, name: str, *commands: str, text: str = "{{ text }}\n") -> None:
        lines = "".join(f"- {command}\n" for command in commands)
        self.cluster.write("alpha", f"templates/{name}/t.j2", text)
        self.cluster.write("alpha", f"templates/{name}/a.render.yaml", f"templates: {{t: t.j2}}\ncommands:\n{lines}")

    def schedule(self, wait: str = "", **data: Any) -> None:
        """Have this in force; `wait` for this role's deployment."""
        before = self.deployments(wait)
        self._number += 1
        self.cluster.write("alpha", "runtime/made/v1.yaml", json.dumps({**data, "number": self._number}))
        wait_until(lambda: self.in_force().get("number") == self._number, "the schedule")
        if wait:
            wait_until(lambda: len(self.deployments(wait)) > len(before), f"a deployment of {wait}")

    def roles(self, wait: str = "", **roles: dict[str, Any]) -> None:
        self.schedule(wait, nodes={"alpha": {"roles": roles}}, roles={name: {} for name in roles})

    def in_force(self) -> dict[str, Any]:
        status, envelope = self.cluster.ask("alpha", "schedule")
        return dict(envelope["data"]) if status == 200 else {}

    def deployments(self, role: str) -> list[dict[str, Any]]:
        return list(self.cluster.ask("alpha", f"logs/deployments?role={role}")[1] or ()) if role else []

    def lines(self, name: str) -> list[str]:
        path = self.directory / name
        return path.read_text().splitlines() if path.exists() else []


@pytest.fixture
def told(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Told]:
    cluster = Cluster(tmp_path, ["alpha"], settings=getattr(request, "param", SETTINGS))
    (tmp_path / "alpha/etc/scheduler/v1/roles.yaml").unlink()
    cluster.write("alpha", "scheduler/v1/main.py", AS_WRITTEN)
    try:
        cluster.start()
        cluster.wait_leader()
        yield Told(cluster)
    finally:
        cluster.close()
        print(cluster.log("alpha")[-4000:])


def test_only_what_changes_a_text_runs_commands(told: Told) -> None:
    told.template("app/v1", f"!Sh 'echo ran >> {told.directory}/ran'")
    told.roles("app", app={"template": "app/v1", "text": "one"})
    wait_until(lambda: told.lines("ran") == ["ran"])
    told.schedule(
        nodes={"alpha": {"roles": {"app": {"template": "app/v1", "text": "one"}}}}, roles={"app": {}}, state=7
    )
    told.roles("app", app={"template": "app/v1", "text": "one", "unread": 1})
    assert told.deployments("app")[-1]["result"] == "same"
    assert len(told.deployments("app")) == 2, "a change of `state` is no reason to look"
    here = {"alpha": {"roles": {"app": {"template": "app/v1", "text": "one", "unread": 1}}}}
    told.schedule(nodes={**here, "beta": {"roles": {"app": {}}}}, roles={"app": {}})
    assert len(told.deployments("app")) == 2, "nor is another node's part"
    assert told.lines("ran") == ["ran"]
    told.roles("app", app={"template": "app/v1", "text": "two"})
    wait_until(lambda: told.lines("ran") == ["ran"] * 2)
    assert told.cluster.ask("alpha", "render", {"roles": ["app"]})[0] == 200
    wait_until(lambda: told.lines("ran") == ["ran"] * 3)
    assert told.cluster.ask("alpha", "render", {"roles": ["nope"]})[0] == 404
    assert told.cluster.ask("alpha", "render")[0] == 405


HANG = "test ! -e hang || { echo $PPID > renderer; while test -e hang; do sleep 0.05; done; }"


def copy_and_reload(told, between, after="true", *, render=True):
    """A template that copies a config file, runs `between`, and records the content at each reload."""
    config = told.directory / "config"
    config.mkdir()
    copy = f"!Copy {{src: '{{{{ files.t }}}}', dest: {config}/file}}"
    reload = f"!Condition {{dirs-changed: [{config}], commands: [!Sh 'cat {config}/file >> {told.directory}/reloads']}}"
    told.template(
        "app/v1", copy, f"!Sh 'cd {told.directory}; {between}'", reload, f"!Sh 'cd {told.directory}; {after}'"
    )
    if render:
        told.roles("app", app={"template": "app/v1", "text": "one"})
        assert told.lines("reloads") == ["one"]


def test_a_retry_runs_the_condition_that_a_failure_skipped_and_no_other(told):
    copy_and_reload(told, "test ! -e broken")
    for text, unread in (("two", 0), ("two", 1)):
        (told.directory / "broken").touch()
        told.roles("app", app={"template": "app/v1", "text": text, "unread": unread})
        assert told.cluster.ask("alpha", "render", {"roles": ["app"]})[0] == 200
        wait_until(lambda: told.cluster.status("alpha")["failed_roles"] == ["app"])
        (told.directory / "broken").unlink()
        wait_until(lambda: told.cluster.status("alpha")["failed_roles"] == [])
        assert told.lines("reloads") == ["one", "two"]


def test_a_condition_runs_once_per_change_while_a_later_command_fails(told):
    copy_and_reload(told, "true", after="cat config/file >> tries; test ! -e broken")
    (told.directory / "broken").touch()
    told.roles("app", app={"template": "app/v1", "text": "two"})
    wait_until(lambda: len(told.lines("tries")) >= 4, "two retries")
    assert told.lines("reloads") == ["one", "two"]
    (told.directory / "broken").unlink()
    told.roles("app", app={"template": "app/v1", "text": "one"})
    wait_until(lambda: told.lines("tries")[-1] == "one", "the command after the condition")
    wait_until(lambda: told.lines("config/file") == ["one"] and told.cluster.status("alpha")["failed_roles"] == [])
    assert told.lines("reloads") == ["one", "two", "one"]


@pytest.mark.parametrize(
    ("is_first", "last", "reloads"),
    [(False, "two", ["one", "two"]), (False, "one", ["one", "one"]), (True, "two", ["two"])],
)
@pytest.mark.slow
def test_an_interrupted_render_is_repeated_even_if_the_schedule_has_changed_back(told, is_first, last, reloads):
    copy_and_reload(told, HANG, render=not is_first)
    (told.directory / "hang").touch()
    told.roles(app={"template": "app/v1", "text": "two"})
    (renderer,) = wait_until(lambda: told.lines("renderer"))
    told.roles(app={"template": "app/v1", "text": last})
    before = len(told.deployments("app"))
    told.cluster.kill("alpha")
    os.kill(int(renderer), signal.SIGKILL)  # as systemd does
    (told.directory / "hang").unlink()
    told.cluster.start()
    wait_until(lambda: len(told.deployments("app")) > before, "another deployment")
    assert (told.lines("config/file"), told.lines("reloads")) == ([last], reloads)


def test_a_role_may_ask_for_thousands_of_others(told: Told) -> None:
    """The answer was cut off in the middle, and the role not rendered again as long as the daemon lived."""
    many = "{% for n in range(3000) %}{{ instances('one-of-many-' ~ n, 'web') | length }}{% endfor %}"
    told.template("app/v1", f"!Copy {{src: '{{{{ files.t }}}}', dest: {told.directory}/out}}", text=many + "{{ text }}")
    for text in ("first", "second"):
        told.roles("app", app={"template": "app/v1", "text": text})
        assert told.lines("out") == ["0" * 3000 + text]


def test_a_hanging_and_a_failing_role_hold_up_no_other(told: Told) -> None:
    waiting = f"while test ! -e {told.directory}/go; do sleep 0.2; done"
    told.template("hang/v1", f"!Sh 'echo {{{{ role }}}} >> {told.directory}/hang; {waiting}'")
    told.template("bad/v1", f"!Sh 'echo x >> {told.directory}/bad; echo no disk; exit 3'")
    told.template("good/v1", f"!Copy {{src: '{{{{ files.t }}}}', dest: {told.directory}/good}}")
    for number in range(3):
        text = {"text": str(number)}
        told.roles(
            "good",
            hang={"template": "hang/v1", **text},
            bad={"template": "bad/v1", "text": ""},
            good={"template": "good/v1", **text},
        )
        wait_until(lambda number=number: told.lines("good") == [str(number)])
    wait_until(lambda: told.lines("hang") == ["hang"])
    wait_until(lambda: told.cluster.status("alpha")["failed_roles"] == ["bad"])

    def failed() -> str:
        return str(told.cluster.ask("alpha", "roles")[1]["bad"]["failed"].get("alpha", ""))

    wait_until(
        lambda: "exit status 3; " in failed() and "; no disk" in failed(), "the status and what the command said"
    )
    wait_until(lambda: len(told.lines("bad")) >= 2, "another try")
    (told.directory / "go").touch()


@pytest.mark.parametrize("told", [ALONE + "render: {retry: 1h, retry-max: 1h}\n"], indirect=True)
def test_what_was_refused_is_tried_again_when_the_limits_change(told: Told) -> None:
    """Who had just allowed it waited for the next retry."""
    told.cluster.write("alpha", "sandbox/limits.yaml", "allow-commands: []\n")
    told.template("app/v1", f"!Sh 'echo ran >> {told.directory}/ran'")
    told.roles("app", app={"template": "app/v1", "text": ""})
    assert "`allow-commands`" in told.deployments("app")[-1]["error"]
    told.cluster.write("alpha", "sandbox/limits.yaml", "allow-commands: [sh]\n")
    wait_until(lambda: told.lines("ran") == ["ran"])


def test_roles_that_leave_are_taken_away_or_told(told: Told) -> None:
    told.template("app/v1", "!Sh 'true'")
    told.template("web/v1", "!Sh 'true'")
    told.cluster.write(
        "alpha", "templates/web/v1/x.remove.yaml",
        f"templates: {{t: t.j2}}\ncommands: [!Copy {{src: '{{{{ files.t }}}}', dest: {told.directory}/removed}}]",
    )  # fmt: skip
    told.cluster.write("alpha", "templates/web/v1/t.j2", "{{ removed | default(false) }} {{ text }}")
    told.roles("web", web={"template": "web/v1", "text": "last"}, app={"template": "app/v1", "text": ""})
    wait_until(lambda: told.deployments("app"))
    told.schedule(nodes={"alpha": {"roles": {}}})
    wait_until(lambda: told.lines("removed") == ["True last"])
    wait_until(lambda: told.cluster.status("alpha")["orphaned_roles"] == ["app"])
    assert told.cluster.ask("alpha", "forget_role", {"role": "app"})[0] == 200
    assert told.cluster.status("alpha")["orphaned_roles"] == []
    assert told.cluster.ask("alpha", "forget_role", {"role": "app"})[0] == 404


@pytest.mark.parametrize("state", [{"died": {"alpha": 1}}, {"returning": ["alpha"]}])
def test_a_node_that_returns_removes_nothing_for_a_schedule_that_presumes_it_dead(told, state):
    told.template("db/v1", f"!Sh 'echo started >> {told.directory}/events'")
    removal = f"commands: [!Sh 'echo stopped >> {told.directory}/events']"
    told.cluster.write("alpha", "templates/db/v1/x.remove.yaml", removal)
    told.roles("db", db={"template": "db/v1", "text": ""})
    told.schedule(nodes={}, state={"_cluster": state})
    told.roles("db", db={"template": "db/v1", "text": "", "unread": 1})
    assert [one["result"] for one in told.deployments("db")] == ["done", "same"]
    assert told.lines("events") == ["started"]


def test_what_is_being_removed_is_not_forgotten_meanwhile(told: Told) -> None:
    """It used to end the daemon."""
    told.template("web/v1", "!Sh 'true'")
    removal = f"!Sh 'touch {told.directory}/began; while test ! -e {told.directory}/go; do sleep 0.05; done'"
    told.cluster.write("alpha", "templates/web/v1/x.remove.yaml", f"commands:\n- {removal}\n")
    told.roles("web", web={"template": "web/v1", "text": ""})
    told.schedule(nodes={"alpha": {"roles": {}}})
    wait_until(lambda: (told.directory / "began").exists())
    assert told.cluster.ask("alpha", "forget_role", {"role": "web"})[0] == 404
    (told.directory / "go").touch()
    wait_until(lambda: told.cluster.ask("alpha", "roles")[1] == {})
    assert told.cluster.processes["alpha"].poll() is None


def test_a_hostile_schedule_reaches_nothing(told: Told) -> None:
    told.template("app/v1", f"!Sh 'echo {{{{ node }}}} > {told.directory}/node'")
    told.schedule(
        "app",
        nodes={
            "alpha": {
                "roles": {
                    "app": {"template": "app/v1", "node": f"; touch {told.directory}/bad", "text": ""},
                    "up": {"template": "../../etc"},
                    "../x": {"template": "app/v1"},
                    "none": 7,
                }
            },
            "beta": 5,
        },
        jobs={
            "alpha": [
                *({"id": id, "sandbox": "-x", "command": "--help"} for id in ("1", "../../../up")),
                {"id": "2", "sandbox": "app", "command": "x", "args": 7, "deadline": "soon"},  # it ended the daemon
            ]
        },
    )
    wait_until(lambda: told.lines("node") == ["alpha"])
    failed = wait_until(lambda: len(one := told.cluster.status("alpha")["failed_roles"]) >= 2 and one)
    assert {"../x", "up"} <= set(failed)
    errors = wait_until(lambda: told.cluster.status("alpha")["errors"].get("schedule_shape"))
    assert "`nodes.beta`: a whole number; expected an object" in errors
    assert "`jobs.alpha[2].deadline`: a string; expected a whole number" in errors
    assert "`nodes.alpha.roles.none`" in errors
    assert not (told.directory / "bad").exists()
    assert not list(told.directory.glob("alpha/**/x"))
    assert not list(told.directory.glob("alpha/**/up*"))
    wait_until(lambda: told.lines("alpha/var/jobs.json") and '"failed"' in told.lines("alpha/var/jobs.json")[0])


def test_an_unreadable_template_fails_its_role_only(told: Told) -> None:
    """It used to end the daemon."""
    told.template("app/v1", "!Sh 'true'")
    directory = told.directory / "alpha/etc/templates/app/v1"
    for name, target, told_of_it in (
        ("loop.j2", "loop.j2", "a link to itself"),
        ("long.j2", "x" * 300, "File name too long"),
        (os.fsdecode(b"\xff.j2"), "/etc/fstab", "\\udcff.j2: a link that leads out"),
    ):
        (directory / name).symlink_to(target)
        told.roles("app", app={"template": "app/v1", "text": told_of_it})
        wait_until(lambda: told.cluster.status("alpha")["failed_roles"] == ["app"])
        wait_until(
            lambda text=told_of_it: text in told.cluster.ask("alpha", "roles")[1]["app"]["failed"].get("alpha", "")
        )
        (directory / name).unlink()


def test_what_is_wrong_in_machine_leaves_the_nodes_labels(told: Told) -> None:
    """A slip there took away all that requires the labels, and a file's name in Latin-1 ended the daemon."""

    def facts() -> Any:
        return told.cluster.ask("alpha", "nodes")[1]["alpha"]["report"]["machine"]

    told.cluster.write("alpha", "machine/labels.yaml", "disk: fast\n")
    wait_until(lambda: facts().get("labels") == {"disk": "fast"}, "the labels")
    directory = told.directory / "alpha/etc/machine"
    for name, text, told_of_it in (
        ("labels.yaml", "disk: [fast\n", "labels.yaml:"),
        ("labels.yaml", "- disk\n", "Expected `object`, got `array`"),
        (os.fsdecode(b"\xff.yaml"), "", "\\udcff.yaml: a name that is not plain text"),
    ):
        told.cluster.write("alpha", f"machine/{name}", text)
        wait_until(lambda text=told_of_it: text in told.cluster.status("alpha")["errors"].get("config", ""), told_of_it)
        assert facts()["labels"] == {"disk": "fast"}
        (directory / name).unlink()
        told.cluster.write("alpha", "machine/labels.yaml", "disk: fast\n")
    (directory / "long.yaml").symlink_to("x" * 300)
    wait_until(lambda: "File name too long" in told.cluster.status("alpha")["errors"].get("config", ""))


@pytest.mark.slow
def test_a_dry_run_shows_once_and_changes_nothing(tmp_path: Path) -> None:
    with running_cluster(tmp_path, "alpha", settings=SETTINGS, flags=["--dry-run"]) as cluster:
        cluster.wait_leader()

        def shown() -> list[dict[str, Any]]:
            return list(cluster.ask("alpha", "logs/deployments?role=site")[1])

        before = wait_until(shown, "a deployment")
        cluster.write("alpha", "scheduler/v1/roles.yaml", SITE.replace("8080", "8081"))
        found = wait_until(lambda: len(one := shown()) > len(before) and one, "another one")
        assert {one["result"] for one in found} == {"dry-run"}
        assert len({one["schedule"] for one in found}) == len(found)
        assert not (tmp_path / "alpha/rendered.txt").exists()
        assert not (tmp_path / "alpha/var/deployed.json").exists()


def test_logs_of_deployments_can_be_followed(told: Told) -> None:
    told.template("app/v1", "!Sh 'echo said something'")
    told.roles("app", app={"template": "app/v1", "text": "x"})
    (deployment,) = told.deployments("app")
    path = f"logs/deployment/{deployment['id']}"
    status, whole = told.cluster.ask("alpha", path)
    assert (status, "said something" in whole) == (200, True)
    assert told.cluster.ask("alpha", path, Range="bytes=-100") == (206, whole[-100:])
    assert told.cluster.ask("alpha", path, Range="bytes=5-9") == (206, whole[5:10])
    assert told.cluster.ask("alpha", path, Range="bytes=9999999-")[0] == 416
    assert told.cluster.ask("alpha", "logs/deployment/..%2Fx")[0] == 404


@pytest.mark.slow
def test_killed_at_any_moment_it_goes_on_where_it_was(told: Told) -> None:
    told.template("app/v1", f"!Copy {{src: '{{{{ files.t }}}}', dest: {told.directory}/out}}")
    for number in range(6):
        told.roles(app={"template": "app/v1", "text": str(number)})
        time.sleep(0.02 * number)
        told.cluster.kill("alpha")
        for file in (told.directory / "alpha/var").glob("*.json"):
            json.loads(file.read_text())
        told.cluster.start()
        told.cluster.wait_leader()
        wait_until(lambda number=number: told.lines("out") == [str(number)], f"deployment {number}")
    wait_until(lambda: told.cluster.status("alpha")["errors"] == {}, "nothing to be wrong")


def test_who_reads_a_clock_is_told(told: Told) -> None:
    told.cluster.write(
        "alpha", "scheduler/v1/main.py",
        "import time\ndef scheduler(input):\n  return {'vars': {'at': time.time_ns()}}\n",
    )  # fmt: skip
    told.cluster.signal("alpha", signal.SIGTERM)
    told.cluster.processes["alpha"].wait(60)
    told.cluster.start()
    told.cluster.wait_leader()
    text = wait_until(lambda: told.cluster.status("alpha")["errors"].get("scheduler_impure"))
    assert "`vars.at`" in text


def test_metrics_reach_the_scheduler_and_errors_too(told: Told) -> None:
    told.cluster.states("alpha", {"sum(x)": 7, "by": [{"labels": {"instance": "alpha"}, "value": 1.5}]})
    told.schedule(query_metrics={"load": "sum(x)", "each": "by", "bad": "]["})

    def newest() -> Any:
        return told.cluster.ask("alpha", "history/last")[1]["input"]

    found = wait_until(lambda: len((one := newest())["metrics"]) == 2 and one["metrics_errors"] and one)
    assert found["metrics"]["load"] == [{"labels": {}, "value": 7}]
    assert found["metrics"]["each"] == [{"labels": {"instance": "alpha"}, "value": 1.5}]
    assert list(found["metrics_errors"]) == ["bad"]


@pytest.mark.slow
def test_a_lua_scheduler_and_one_without_end(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, ["alpha"], settings=SETTINGS + "scheduler: {timeout: 1s}\n")
    (tmp_path / "alpha/etc/scheduler/v1/roles.yaml").unlink()
    cluster.write("alpha", "scheduler/v1/main.lua", 'return {scheduler=function(s) return "{}", "Empty" end}')
    try:
        cluster.start()
        assert cluster.wait_leader() == "alpha"
        cluster.wait_stable()
        assert cluster.status("alpha")["leader"]["hostname"] == "alpha"
        assert cluster.ask("alpha", "schedule")[1]["data"] == {}
        assert cluster.ask("alpha", "history/last")[1]["log"] == "Empty"
        cluster.write("alpha", "scheduler/v1/main.lua", "return {scheduler=function() while true do end end}")
        wait_until(lambda: "exceeded its limit" in cluster.status("alpha")["errors"].get("scheduler", ""))
        assert cluster.ask("alpha", "schedule")[1]["data"] == {}, "the last good one stays"
        assert cluster.ask("alpha", "action?wait=0", {"role": "x"})[0] == 202
        cluster.write("alpha", "scheduler/v1/main.lua", "return {scheduler=function(s) return {}, '' end}")
        wait_until(lambda: cluster.ask("alpha", "actions")[1] == {}, "the action to be seen")
    finally:
        cluster.close()


@pytest.mark.slow
def test_actions_wait_for_a_round_that_succeeds(tmp_path: Path) -> None:
    with running_cluster(tmp_path, "alpha", settings=SETTINGS) as cluster:
        cluster.wait_leader()
        (tmp_path / "alpha/etc/scheduler/v1/roles.yaml").unlink()
        cluster.write("alpha", "scheduler/v1/main.py", "def scheduler(input):\n  raise ValueError('not today')\n")
        wait_until(lambda: "not today" in cluster.status("alpha")["errors"].get("scheduler", ""))
        daemon = http.client.HTTPConnection(cluster.address["alpha"], cluster.port, timeout=60)
        statuses = []
        for _ in range(1001):
            daemon.request("POST", "/v1/action?wait=0", b'{"role": "x"}', {"Content-Type": "application/json"})
            with daemon.getresponse() as answer:
                answer.read()
                statuses.append(answer.status)
        daemon.close()
        assert statuses == [202] * 1000 + [429]
        cluster.write(
            "alpha", "scheduler/v1/main.py", "def scheduler(input):\n  return {'vars': {'n': len(input['actions'])}}\n"
        )
        wait_until(lambda: cluster.ask("alpha", "actions")[1] == {})
