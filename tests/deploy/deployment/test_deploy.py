"""`manor deploy` against scripted API responses: versions, progress, failures and rollback."""

from __future__ import annotations

import itertools
import os
import signal
from collections.abc import Mapping
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import ANY, Mock
from urllib.parse import parse_qsl, urlsplit

import msgspec
import pytest

from manor.cli import project
from manor.cli.projects import deploy, rollback
from manor.config.errors import ManorError
from manor.deploy.client.conditions.rollout_status import Progress, summarize
from manor.deploy.client.connection import Connection
from manor.deploy.client.push import read_release
from manor.deploy.deployment.assemble import build_images
from manor.deploy.deployment.assemble.build_images import preload_steps
from manor.deploy.deployment.assemble.from_images import release_of
from manor.deploy.deployment.execute import follow, last_lines, updates, upload
from manor.deploy.deployment.manifest import ProjectRole
from manor.deploy.deployment.plan import release_diff
from manor.deploy.deployment.plan.requests import deployment_of, rollback_of
from manor.deploy.deployment.plan.rollback_target import previous_version
from manor.deploy.deployment.release import BuiltRelease, DeployFailed
from manor.deploy.deployment.session import Session
from manor.deploy.provision.clusters import Cluster, ClusterFile
from manor.http.client import Client, Refused
from manor.image_delivery.progress import JsonDisplay, LinesDisplay
from manor.model.output_page import OutputPage
from manor.model.release import ReleaseSpec
from manor.model.responses import Problem, Problems, RoleInfo, Status
from tests.deploy.client.clock import virtual_clock
from tests.deploy.client.responses import decoding, decoding_method, release_base
from tests.deploy.compose.unbuilt_release import release_with

__all__ = ["virtual_clock"]
pytestmark = pytest.mark.usefixtures("virtual_clock")


def progress(role, version, problems=()):
    return summarize(msgspec.convert(role, RoleInfo), version, problems)


def follow_site(roles, version, problems=()):
    """Follow the role `site`, which goes to its next state at each look."""

    @decoding
    def get(path):
        return {"site": next(roles)} if path == "/v1/roles" else Problems(at=0, problems=list(problems))

    follow.follow_releases(Session(Connection(SimpleNamespace(get=get)), JsonDisplay()), {"site": version})


def test_an_update_begins_when_the_scheduler_has_seen_the_release() -> None:
    role = {"version": "v1", "versions": ["v1"]}
    answers = [role, role, {"version": "v1", "versions": ["v2", "v1"]}]
    agent = cast(Client, SimpleNamespace(get=decoding(lambda _: ({"site": answers.pop(0)}))))
    release = release_with({}, name="site", version="v2")
    assert updates.seen_release(agent, release)["versions"] == ["v2", "v1"]
    assert answers == []


def test_versions_count_up_within_a_day() -> None:
    now = datetime(2026, 12, 17, tzinfo=UTC)
    assert upload.next_version({}, now) == "v20261217.1"
    present = {"site": RoleInfo(version="v20261217.2", versions=["v20261217.9", "v20261216.30"]), "db": RoleInfo()}
    assert upload.next_version(present, now) == "v20261217.10"


@pytest.mark.parametrize(
    ("role", "expected"),
    [
        ({}, Progress("waits for v2 to begin")),
        ({"version": "v2", "ready": 1, "wanted": 4}, Progress("1 of 4 ready", 25)),
        (
            {"version": "v2", "ready": 0, "wanted": 4, "failed": {"a": "no user id"}},
            Progress("0 of 4 ready; a: no user id", 0),
        ),
        ({"version": "v2", "ready": 4, "wanted": 4}, Progress("v2, 4 of 4 ready", 100, done=True)),
        (
            {
                "version": "v1",
                "update": {"from": "v1", "to": "v2", "step": "share 20%", "waits_for": "hold until 9:17"},
            },
            Progress("updating 20% of the instances to v2, waits for hold until 9:17"),
        ),
    ],
)
def test_progress_in_words(role: Mapping[str, Any], expected: Progress) -> None:
    assert progress(role, "v2") == expected


def test_an_update_that_turns_back_has_failed() -> None:
    role = {"version": "v1", "update": {"from": "v1", "to": "v2", "direction": "backward", "reason": "4 failures"}}
    assert progress(role, "v2").failure == "v2 was rolled back: 4 failures"


def test_an_update_that_the_leader_pauses_has_failed() -> None:
    failure = progress(updating("v2", paused=True, reason="db crashes"), "v2").failure
    assert failure == "v2 was paused: db crashes; see `manor status`"
    assert progress(updating("v2", paused=True), "v2").failure is None


def test_without_a_release_file_all_that_the_image_configures_is_released(tmp_path: Path) -> None:
    role = project.ProjectRole(image="./image")
    with pytest.raises(DeployFailed, match="there is no /config/"):
        (tmp_path / "image/config").mkdir(parents=True)
        release_of(tmp_path, "site", role)
    for name, kind in {"web": "Daemon", "clean": "Command"}.items():
        (tmp_path / f"image/config/{name}.yaml").write_text(f"kind: {kind}\nexecutable: /bin/true\n")
    assert release_of(tmp_path, "site", role).metadata == {
        "commands": {"clean": {"config": "/config/clean.yaml", "image": "image"}},
        "daemons": {"web": {"config": "/config/web.yaml", "image": "image"}},
    }


def test_a_role_that_does_not_come_up_is_reported_with_its_problems(capsys):
    role = {"nodes": [], "failed": {"node1": "`lithos_switch`: exit status 1; no such image"}}
    problems = [
        Problem(kind="x", severity="critical", role=name, since=0, message=f"{name} fails", remedy="fix it")
        for name in ("other", "site")
    ]
    with pytest.raises(DeployFailed) as caught:
        follow_site(itertools.repeat(role), "v1", problems)
    assert str(caught.value).splitlines() == [
        "site: does not come up",
        "    site fails; fix it",
        "The cluster keeps trying. Fix the cause and deploy again; `manor logs site` shows more.",
    ]
    assert "waits for v1 to begin; node1: `lithos_switch`: exit" in capsys.readouterr().out


def test_a_slow_first_release_is_followed_while_it_makes_progress(virtual_clock):
    def roles():
        while True:
            virtual_clock.sleep(20)
            yield {"version": "v1", "ready": min(int(virtual_clock.time // 100), 5), "wanted": 5}

    follow_site(roles(), "v1")
    assert virtual_clock.time >= 500


@pytest.mark.parametrize(("running", "before"), [("v5", "v2"), ("v2", "v1"), ("v0", "v2")])
def test_a_rollback_returns_to_what_was_good(running: str, before: str) -> None:
    """Not to a version between that was rolled back, or that no scheduler could use."""
    role: dict[str, Any] = {
        "version": running, "versions": ["v6", "v5", "v4", "v3", "v2", "v1"],
        "failed_versions": {"v6": {}, "v4": {}}, "bad_versions": {"v3": "no daemons"},
    }  # fmt: skip
    if running == "v0":  # no longer listed
        role["failed_versions"] = {"v6": {}, "v5": {}, "v4": {}}
    assert previous_version("site", msgspec.convert(role, RoleInfo)) == before
    role["versions"] = ["v6", running]
    with pytest.raises(ManorError, match="no good version served before"):
        previous_version("site", msgspec.convert(role, RoleInfo))


def test_a_rollback_turns_an_update_back_that_is_under_way(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Just then it is needed most; another update would be refused."""
    update = {"from": "v1", "to": "v2", "direction": "forward"}
    answers = [
        {"version": "v1", "versions": ["v2", "v1"], "update": update},
        {"version": "v1", "update": update | {"direction": "backward"}, "ready": 3, "wanted": 4},
        {"version": "v1", "ready": 4, "wanted": 4, "failed_versions": {"v2": {}}},
    ]
    said: list[Any] = []
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))

    @decoding_method
    def get(_client, path):
        if path == "/v1/problems":
            return Problems(at=0, problems=[])
        if path.startswith("/v1/next-schedule"):
            return {"hash": ""}
        if path == "/v1/roles":
            return {"site": answers.pop(0)}
        return {} if path.startswith("/v1/nodes") else release_base({})

    monkeypatch.setattr(Client, "get", get)
    monkeypatch.setattr(Client, "send", lambda *asked: said.append(asked[3]))
    monkeypatch.setattr(Cluster, "any_agent", lambda _: Client("a"))
    monkeypatch.setattr("manor.cli.project.choose_cluster", lambda _: Cluster("c", Path("/nonexistent"), ClusterFile()))
    assert rollback.main(["-p", "site", "--json"]) == 0
    assert said == [{"role": "site", "action": "revert", "request_id": ANY}]
    assert answers == []


def test_only_a_conflict_says_that_a_release_differs(monkeypatch: pytest.MonkeyPatch) -> None:
    release = release_with({}, name="site", version="v2")
    answers: list[Refused | None] = [None, Refused("other metadata", 409, {}), Refused("a full disk", 507, {})]

    def send(*_: object) -> None:
        if (answer := answers.pop(0)) is not None:
            raise answer

    monkeypatch.setattr(Client, "send", send)
    assert [release_diff.differs(Client("a"), release, RoleInfo(version="v1")) for _ in range(2)] == [False, True]
    with pytest.raises(Refused, match="a full disk"):
        release_diff.differs(Client("a"), release, RoleInfo(version="v1"))


@pytest.mark.parametrize("text", ["daemons: [web]\n", "commands: web\n"])
def test_a_release_of_another_shape_is_told_with_its_place(tmp_path: Path, text: str) -> None:
    file = tmp_path / "site.yaml"
    file.write_text(text)
    with pytest.raises(ManorError, match=rf"^{file}:1:1: .* mapping"):
        read_release(file, "image")


def test_a_failed_release_is_told_with_the_last_log_lines_of_what_failed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Others of the role go on writing, and the update may be over before anybody asks."""
    why = {"reason": "migrate failed: exit status 1", "entries": ["migrate"]}
    role = {"version": "v1", "nodes": ["a", "b"], "failed_versions": {"v2": why}}
    assert progress(role, "v2").failure == "v2 was rolled back: migrate failed: exit status 1"
    said = {"a": [(2, "Traceback"), (2, "RuntimeError: \x1b[2Jno such table")], "b": [(1, "older")]}

    def get(_agent: Client, path: str, into: type[OutputPage]) -> OutputPage:
        question = dict(parse_qsl(urlsplit(path).query))
        assert (urlsplit(path).path, question["process"]) == ("/v1/logs/output/site", "migrate")
        lines = [{"at": at, "instance": "site/cmd.migrate", "text": text} for at, text in said[question["node"]]]
        return msgspec.convert({"lines": lines, "next": ""}, into)

    monkeypatch.setattr(Client, "get", get)
    assert last_lines.process_log_lines(Client("a"), "site", role["nodes"], why["entries"]).splitlines() == [
        "",
        "    b site/migrate: older",
        "    a site/migrate: Traceback",
        "    a site/migrate: RuntimeError: no such table",
    ]


def test_a_misspelt_daemon_fails_at_once_and_a_pending_migration_is_not_success():
    role = {"version": "v1", "rollback_to": None, "ready": 0, "wanted": 0}
    assert progress(role, "v1").done, "a role with cron jobs only"
    assert not progress(role | {"ready": 1, "wanted": 1, "waits_for": "migrate"}, "v1").done
    misspelt = progress(role | {"missing_daemons": {"wbe": "version v1 has only `web`"}}, "v1")
    assert misspelt.failure == "nothing runs; `wbe` is declared, but version v1 has only `web`"


def updating(target, **details):
    return {"version": "v1", "update": {"from": "v1", "to": target, **details}}


LED = msgspec.convert({"leader": {"hostname": "a"}}, Status)


class BusyCluster:
    """Goes to its next state at each look, and refuses to start an update while one runs."""

    def __init__(self, *states):
        self.states = [None, *states]
        self.started = []

    @decoding_method
    def get(self, path):
        if path == "/v1/status":
            return LED
        self.states = self.states[1:] or self.states
        return {"site": self.states[0]} if self.states[0] else {}

    def send_action(self, action):
        if "update" in self.states[0]:
            return {"ok": False, "error": "busy"}
        self.started.append((self.states[0]["version"], action["version"]))
        return {"ok": True}

    def deploy(self, version):
        release = release_with({}, name="site", version=version)
        updates.begin(Connection(self), release, LinesDisplay())


@pytest.mark.parametrize(
    ("states", "end"),
    [
        ([updating("v2")], "v2"),
        ([updating("v2")] * 4, "v2"),
        ([updating("v2"), updating("v2"), {}, updating("v3")], "v3"),
        ([updating("v2", direction="backward")] * 3, "v1"),
        ([updating("v2")] * 3 + [updating("v2", direction="backward")] * 3, "v1"),
    ],
)
def test_a_deploy_waits_for_a_running_update_or_rollback(states, end):
    cluster = BusyCluster(*states, {"version": end})
    cluster.deploy("v9")
    assert cluster.started == [(end, "v9")]


@pytest.mark.parametrize(
    ("state", "reason"),
    [
        (updating("v2", paused=True), "v2 is paused"),
        (updating("v2", overdue="db"), "v2 does not finish"),
        (updating("v10"), "replace the newer v10"),
        ({"version": "v10"}, "replace the newer v10"),
        ({"version": None}, "was removed"),
    ],
)
def test_a_deploy_stops_waiting_when_that_would_not_help(state, reason):
    cluster = BusyCluster(updating("v2"), updating("v2"), state, {"version": "v2"})
    with pytest.raises(DeployFailed, match=f"v9 was not started, because .*{reason}"):
        cluster.deploy("v9")
    assert cluster.started == []


def test_the_wait_for_an_update_is_limited():
    with pytest.raises(DeployFailed, match="after 1800 s waiting for the update to v2 to finish; see `manor status`"):
        BusyCluster(updating("v2")).deploy("v9")


def test_a_deploy_waits_for_a_rollback_that_starts_just_before_its_action():
    states = iter([None, {"from": "v1", "to": "v2", "direction": "backward"}, None])
    responses = [{"ok": False, "error": "a rollback is running"}] * 2 + [{"ok": True}]
    agent = SimpleNamespace(
        get=decoding(lambda path: LED if path == "/v1/status" else {"site": {"version": "v1", "update": next(states)}}),
        send_action=lambda _: responses.pop(0),
    )
    updates.begin(Connection(agent), release_with({}, name="site", version="v3"), LinesDisplay())
    assert responses == []


def test_a_refusal_that_no_update_explains_is_final():
    agent = BusyCluster({"version": "v1"})
    agent.send_action = lambda _: {"ok": False, "error": "no such version"}
    with pytest.raises(DeployFailed, match=r"^site: no such version$"):
        agent.deploy("v9")


@pytest.mark.parametrize(
    ("step", "present", "said"),
    [
        ("deliver", {}, None),
        ("publish_release", {}, "may have arrived: the first deployment of site continues"),
        ("publish_release", {"site": RoleInfo(version="v1")}, "is uploaded, but no update was requested"),
    ],
)
def test_an_interrupted_upload_is_a_change_only_once_the_release_is_sent(monkeypatch, capsys, step, present, said):
    def interrupt(*_, **__):
        raise KeyboardInterrupt

    monkeypatch.setattr(upload, "deliver", lambda *_, **__: None)
    monkeypatch.setattr(upload, step, interrupt)
    releases = [release_with({}, name="site")]
    monkeypatch.setattr(deploy, "deploy", lambda _, display: upload.deliver_all(None, None, releases, present, display))
    assert deploy.main([]) == 130
    assert (said or "interrupted; nothing was deployed") in capsys.readouterr().err


def test_a_crash_loop_is_not_a_finished_deployment():
    loop = Problem(kind="crash_loop", severity="critical", role="site", since=0, message="site: web crashes", remedy="")
    role = {"version": "v1", "ready": 2, "wanted": 2}
    assert progress(role, "v1", [loop]) == Progress("2 of 2 ready; web crashes", 100, done=False)


def test_a_finished_update_is_not_missed_when_the_next_starts_at_once(capsys):
    states = [{"version": old, "update": {"from": old, "to": new}} for old, new in [("v1", "v2"), *[("v2", "v3")] * 2]]
    states[:0] = [states[0], {"version": "v1", "rollback_to": "v2"}]  # the second is a stale response
    follow_site(iter(states), "v2")
    assert "an update to v3 has started since" in capsys.readouterr().out


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
def test_a_build_ends_when_its_output_cannot_be_shown(tmp_path, monkeypatch):
    """As in `manor deploy | head`. vagga would otherwise block on its full pipe."""

    def closed(*_):
        raise BrokenPipeError

    (vagga := tmp_path / "vagga").write_text("#!/bin/sh\ntimeout 60 yes building >&2\necho $? > status\n")
    vagga.chmod(0o755)
    monkeypatch.setattr(build_images, "_vagga", lambda: str(vagga))
    with pytest.raises(ManorError, match="the build failed"):
        build_images.build_containers(tmp_path, ["app"], SimpleNamespace(node=closed), ["_build"])
    assert int((tmp_path / "status").read_text()) == 128 + signal.SIGPIPE


def test_the_later_steps_are_imported_while_vagga_builds(tmp_path, monkeypatch):
    (vagga := tmp_path / "vagga").write_text("#!/bin/sh\ntimeout 60 cat loaded\n")
    vagga.chmod(0o755)
    os.mkfifo(tmp_path / "loaded")
    monkeypatch.setattr(build_images, "_vagga", lambda: str(vagga))

    def preload_and_tell():
        preload_steps()
        (tmp_path / "loaded").write_text("app.1\n")

    monkeypatch.setattr(build_images, "preload_steps", preload_and_tell)
    rows = []
    build_images.build_containers(tmp_path, ["app"], SimpleNamespace(node=lambda *row: rows.append(row)), ["_build"])
    assert rows == [("build", "ready")]


@pytest.mark.parametrize(("image", "comparisons"), [("web.1", 1), ("web.2", 0)])
def test_a_node_compares_a_release_only_if_it_has_the_running_images(tmp_path, image, comparisons):
    responses = {"/v1/delivery/base/shop/v1": release_base({"daemons": {"web": {"image": "web.1"}}})}
    agent = Mock(get=decoding(lambda path: responses.get(path, {})))
    spec = ReleaseSpec.read({"daemons": {"web": {"image": image}}})
    release = BuiltRelease("shop", ProjectRole(image="web"), tmp_path, image, spec)
    change = deployment_of(Connection(agent), release, RoleInfo(version="v1"), ())
    assert agent.send.call_count == comparisons
    assert change.wanted.release == (None if comparisons else spec)


def test_a_rollback_goes_to_the_named_version_or_nowhere():
    role = {"version": "v3", "versions": ["v3", "v2", "v1"], "rollback_to": "v2"}

    @decoding
    def get(path):
        return {} if path.startswith("/v1/nodes") else {"site": role} if path == "/v1/roles" else release_base({})

    connection = Connection(SimpleNamespace(get=get))
    with pytest.raises(DeployFailed, match="do not keep a release v0; they keep v3, v2, v1"):
        rollback_of(connection, "site", "v0")
    for version in ("v1", "v3"):
        assert rollback_of(connection, "site", version).wanted.rollback_to == version
