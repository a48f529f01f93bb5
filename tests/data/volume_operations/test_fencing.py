"""What a command does about a volume's old node before it gives the volume to another."""

import contextlib
import json
import re
import shutil
import time
from argparse import Namespace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from manor.cli.data import backup_restore, volumes
from manor.cli.data.fencing import confirm_and_fence
from manor.cli.nodes import removal
from manor.config.errors import ManorError
from manor.config.findings import report_findings
from manor.data.volume_operations import evidence
from manor.data.volume_operations.access import VolumeAccess
from manor.data.volume_operations.load import LoadPlan
from manor.data.volume_operations.lookup import fetch_inventory
from manor.data.volume_operations.remove import RemoveRequest, inspect_removal, plan_removal
from manor.deploy.client import changes
from manor.deploy.client.protocol_check import Rule, applying
from manor.deploy.provision.clusters import Cluster, ClusterFile
from manor.deploy.provision.forgetting import view_of
from manor.deploy.provision.remote import Remote
from manor.host.volumes.fence import read_fences, write_fence
from manor.host.volumes.inspection import InspectedCopy, Inspection
from manor.host.volumes.presence import Label, OwnVolumes, write_label
from manor.image_delivery.progress import LinesDisplay
from manor.model.actions import ActionResult
from manor.model.protocol import PROTOCOL
from manor.model.views.volumes import VolumeInfo
from manor.model.volumes.replication import Stage
from tests.cli.test_node import view
from tests.deploy.provision.installed_node import installed_node

KEY = "shop/data"
FENCED = {"data": 5}


class Silent(Remote):
    def _shell(self, script, options=()):
        return ["sh", "-c", "echo No route to host >&2; exit 255"]


class Nodes(VolumeAccess):
    """The volume is on `old`, which is dead to the cluster, and `new` has a stale copy."""

    def __init__(self, directory, ssh="works"):
        super().__init__(None, SimpleNamespace(get=self.get), lambda text: self.said.append(text))
        self.directory, self.ssh, self.said = directory, ssh, []
        self.pin = {"host": "old", "ts": 5, "confirmed": True, "exists": True}
        self.states = {"old": "dead", "new": "alive"}
        self.leader, self.operations_by_id = {"hostname": "new"}, {}
        self.login = installed_node(directory, None if ssh == "older release" else PROTOCOL)
        master = {"runtime-dir": str(directory / "run"), "services-file": str(directory / "services.json")}
        (directory / "master.yaml").write_text(json.dumps(master))
        (directory / "sandboxes").mkdir()
        (directory / "sandboxes/shop.yaml").write_text(f"volumes-dir: {directory}/volumes\n")
        self.copy = directory / "volumes/data"
        self.copy.mkdir(parents=True)
        (self.copy / "rows").write_bytes(bytes(2**21))
        if ssh == "cannot write":
            (directory / "processes").touch()

    def get(self, path, into=Any):
        return msgspec.convert(self._response(path), into)

    def _response(self, path):
        if path == "/v1/schedule":
            return {
                "data": {
                    "state": {"_cluster": {"volumes": {KEY: self.pin}, "volume_operations": self.operations_by_id}}
                }
            }
        if path == "/v1/status":
            return {"leader": self.leader}
        if path == "/v1/roles":
            return {}
        report = {"id": "", "hostname": "", "at": 0, "sandboxes": {"shop": {"volumes": ["data"]}}}
        return {name: {"state": state, "report": report} for name, state in self.states.items()}

    def remote(self, node):
        if node != "old" or self.ssh == "no login":
            raise ManorError("`old` is not in the cluster")
        return Silent("old") if self.ssh == "silent" else self.login

    @property
    def fences(self):
        return read_fences(self.directory / "processes/.fences", "shop")


@pytest.fixture
def answer(monkeypatch):
    """Give the command a terminal, and the operator's answers."""

    def give(*answers):
        remaining = iter(answers)
        monkeypatch.setattr("sys.stdin", SimpleNamespace(isatty=lambda: True))
        monkeypatch.setattr("builtins.input", lambda: next(remaining))

    return give


def promote(nodes, hand_over, patch):
    patch(nodes, "apply", lambda action: ActionResult(message=hand_over(action)))
    patch(volumes, "verify_volume", lambda *_: None)
    volumes.Volumes(nodes).promote(Namespace(name=KEY, node="new", yes=True))


def load(nodes, hand_over, patch):
    patch(volumes, "prepare_load", lambda *_: LoadPlan(volume=VolumeInfo(KEY), node="new"))
    patch(volumes, "run_load", hand_over)
    volumes.Volumes(nodes).load(Namespace(name=KEY, file="", node="new", yes=True))


def restore(nodes, hand_over, patch, hazards=(), yes=True):
    plan = SimpleNamespace(steps=[SimpleNamespace(volume=KEY, node="new")], warnings=[], hazards=hazards)
    checked = SimpleNamespace(plan=plan, describe=list, require_space=list)
    restoration = SimpleNamespace(resume=lambda: None, plan=lambda: checked, run=hand_over)
    patch(backup_restore, "Restore", lambda **_: restoration)
    options = dict.fromkeys(
        ("project_name", "at", "snapshot", "from_cluster", "node", "stored", "before", "allow_empty", "dry_run")
    )
    backup_restore.restore(SimpleNamespace(transfer=nodes), "shop", Namespace(**options, scope="lost", yes=yes))


def forget(nodes, hand_over, patch, third="alive"):
    cluster = view_of(view(old="dead", new="alive", third=third).nodes, nodes.schedule())
    patch(Cluster, "any_agent", lambda _: None)
    patch(removal, "read_view", lambda _: cluster)
    patch(removal, "VolumeAccess", lambda *_: nodes)
    patch(removal, "forget_nodes", hand_over)
    removal.NodeRemoval(Cluster("c", nodes.directory, ClusterFile()), LinesDisplay(), True).forget(
        ["old", "third"] if third == "dead" else ["old"]
    )


@pytest.mark.parametrize("command", [promote, load, restore, forget])
def test_each_command_fences_the_old_node_first(tmp_path, monkeypatch, command):
    nodes = Nodes(tmp_path)
    if command is forget:  # it refuses a node that has the copy
        shutil.rmtree(nodes.copy)

    def hand_over(*_, **__):
        raise InterruptedError(nodes.fences)

    with pytest.raises(InterruptedError) as reached:
        command(nodes, hand_over, monkeypatch.setattr)
    assert reached.value.args == (FENCED,)
    assert any("start again only if it rejoins" in line for line in nodes.said)


def test_a_script_must_accept_the_hazards_of_a_restore(tmp_path, monkeypatch):
    nodes = Nodes(tmp_path)
    nodes.states["old"] = "alive"
    with pytest.raises(ManorError, match="nothing was changed; settle the hazard above, or accept it with --yes"):
        restore(nodes, pytest.fail, monkeypatch.setattr, ["writes are missing"], yes=False)
    assert nodes.said == ["hazard: writes are missing"]
    restore(nodes, lambda _: SimpleNamespace(steps=[], copy_of=""), monkeypatch.setattr, ["writes are missing"])
    restore(nodes, lambda _: SimpleNamespace(steps=[], copy_of=""), monkeypatch.setattr, yes=False)


def fail_after_fence(nodes, command, monkeypatch, meanwhile=lambda: None):
    def hand_over(*_, **__):
        assert nodes.fences == FENCED
        meanwhile()
        raise ManorError("the download has failed")

    changes.clear()
    with pytest.raises(ManorError, match="the download has failed"):
        command(nodes, hand_over, monkeypatch.setattr)


@pytest.mark.parametrize("command", [promote, load, restore, forget])
def test_a_command_that_fails_for_certain_lifts_its_fence(tmp_path, monkeypatch, command):
    nodes = Nodes(tmp_path)
    if command is forget:  # it refuses a node that has the copy
        shutil.rmtree(nodes.copy)
    fail_after_fence(nodes, command, monkeypatch)
    assert nodes.fences == {}
    assert changes.describe()[0] == "the containers of shop/data on old are no longer fenced"
    assert changes.unchanged() == "no volume was replaced"


@pytest.mark.parametrize(
    "doubt",
    [
        lambda nodes: changes.made(KEY, "the request may have arrived"),
        lambda nodes: nodes.pin.update(host="new"),
        lambda nodes: nodes.pin.update(ts=6),
        lambda nodes: nodes.pin.update(lock={"id": "other", "reason": "a load", "until_ts": 1}),
        lambda nodes: nodes.operations_by_id.update(
            a={"reason": "a load", "steps": [{"volume": KEY, "target": "new"}]}
        ),
        lambda nodes: setattr(nodes, "leader", None),
        lambda nodes: nodes.states.pop("old"),
        lambda nodes: write_fence(nodes.directory / "processes/.fences", KEY, 5, OwnVolumes(), "another command"),
        lambda nodes: write_fence(nodes.directory / "processes/.fences", KEY, 5, OwnVolumes()),
    ],
)
def test_the_fence_stays_if_another_node_may_get_the_volume(tmp_path, monkeypatch, doubt):
    nodes = Nodes(tmp_path)
    fail_after_fence(nodes, restore, monkeypatch, lambda: doubt(nodes))
    assert nodes.fences == FENCED
    assert "the containers of shop/data on old are stopped until it rejoins" in changes.describe()


@pytest.mark.parametrize(
    "change",
    [
        lambda nodes: nodes.states.update(old="suspect"),
        lambda nodes: nodes.pin.update(host="new"),
        lambda nodes: nodes.pin.update(replication={"image": "one", "size": 1, "stage": Stage.LIVE.value}),
    ],
)
def test_a_live_node_and_a_replicated_volume_are_left_alone(tmp_path, change):
    nodes = Nodes(tmp_path)
    change(nodes)
    confirm_and_fence(nodes, {KEY: "new", "shop/not-yet": "new"}, is_confirmed=False)
    assert (nodes.fences, nodes.said) == ({}, [])


@pytest.mark.parametrize("is_confirmed", [True, False])
def test_a_node_that_responds_is_probed_once(tmp_path, monkeypatch, answer, is_confirmed):
    answer("y")
    changes.clear()
    nodes, scripts, run = Nodes(tmp_path), [], Remote.run

    def record(remote, script, *arguments, **options):
        scripts.append(script)
        return run(remote, script, *arguments, **options)

    monkeypatch.setattr(Remote, "run", record)
    confirm_and_fence(nodes, {KEY: "new"}, is_confirmed=is_confirmed)
    assert (scripts.count(evidence._PROBE), nodes.fences) == (1, FENCED)
    assert changes.describe()[0] == "the containers of shop/data on old are stopped until it rejoins"
    assert "shop/data was not replaced" in changes.describe()


def test_nothing_stops_without_consent_or_on_a_node_that_returns_during_the_question(tmp_path, answer, monkeypatch):
    nodes = Nodes(tmp_path)
    answer("n")
    with pytest.raises(ManorError, match="not confirmed"):
        confirm_and_fence(nodes, {KEY: "new"}, is_confirmed=False)
    monkeypatch.setattr("builtins.input", lambda: nodes.states.update(old="alive") or "y")
    confirm_and_fence(nodes, {KEY: "new"}, is_confirmed=False)
    assert nodes.fences == {}


@pytest.mark.parametrize("asks_anyway", [True, False])
@pytest.mark.parametrize(("ssh", "cause"), [("silent", "No route to host"), ("no login", "no SSH login")])
def test_one_question_asks_whether_an_unreachable_node_is_off(tmp_path, answer, capsys, ssh, cause, asks_anyway):
    nodes = Nodes(tmp_path, ssh)
    answer("n", "y")
    with pytest.raises(ManorError, match="not confirmed"):
        confirm_and_fence(nodes, {KEY: "new"}, is_confirmed=False, asks_anyway=asks_anyway)
    (warning,) = nodes.said
    assert "cannot reach old" in warning and cause in warning
    assert "Go on only if old is switched off" in capsys.readouterr().err
    confirm_and_fence(nodes, {KEY: "new"}, is_confirmed=False, asks_anyway=asks_anyway)


@pytest.mark.parametrize("ssh", ["silent", "no login"])
def test_a_script_must_confirm_that_an_unreachable_node_is_off(tmp_path, ssh):
    nodes = Nodes(tmp_path, ssh)
    with pytest.raises(ManorError, match="nothing was changed; make sure that old is switched off, and confirm"):
        confirm_and_fence(nodes, {KEY: "new"}, is_confirmed=False, asks_anyway=False)
    confirm_and_fence(nodes, {KEY: "new"}, is_confirmed=True)
    assert "cannot reach old" in nodes.said[-1]


@pytest.mark.parametrize(("ssh", "cause"), [("older release", "`manor setup`"), ("cannot write", "Not a directory")])
@applying(Rule.REFUSE)
def test_a_node_that_runs_and_is_not_fenced_needs_yes(tmp_path, ssh, cause):
    nodes = Nodes(tmp_path, ssh)
    with pytest.raises(ManorError, match="switch old off and repeat this"):
        confirm_and_fence(nodes, {KEY: "new"}, is_confirmed=False)
    confirm_and_fence(nodes, {KEY: "new"}, is_confirmed=True)
    assert nodes.said[-1].startswith("warning: old is running") and cause in nodes.said[-1]


def test_a_copy_that_is_within_reach_is_described_first_and_given_up_only_with_consent(tmp_path, monkeypatch):
    nodes = Nodes(tmp_path)
    with pytest.raises(ManorError, match=r"nothing was changed; .* give up its copy with --yes"):
        confirm_and_fence(nodes, {KEY: "new"}, is_confirmed=False, asks_anyway=False)
    found, remedy = nodes.said
    assert re.search(r"but running: old has a copy of shop/data \(2(\.0)? MiB, last written \d+s ago\)", found)
    assert f"`manor volumes load shop/data old:{nodes.copy} --node new`" in remedy
    assert nodes.fences == {}

    confirm_and_fence(nodes, {KEY: "new"}, is_confirmed=False, asks_anyway=False, source=f"old:{nodes.copy}")
    assert nodes.fences == FENCED


def test_a_running_node_that_has_lost_its_copy_needs_no_consent(tmp_path):
    nodes = Nodes(tmp_path)
    shutil.rmtree(nodes.copy)
    confirm_and_fence(nodes, {KEY: "new"}, is_confirmed=False)
    assert nodes.said[0] == "old has no copy of shop/data"


def test_a_disk_that_is_not_mounted_is_not_taken_for_an_empty_one(tmp_path):
    nodes = Nodes(tmp_path)
    shutil.rmtree(nodes.copy)
    (tmp_path / "processes/.disks").mkdir(parents=True)
    (tmp_path / "processes/.disks" / str(nodes.copy.parent).lstrip("/").replace("/", "%2F")).touch()
    with pytest.raises(ManorError, match="--yes"):
        confirm_and_fence(nodes, {KEY: "new"}, is_confirmed=False)
    assert re.search(r"old may have a copy of shop/data \(the disk at \S+ is not mounted", nodes.said[0])


@pytest.mark.parametrize("ssh", ["works", "older release"])
@applying(Rule.REFUSE)
def test_a_node_that_runs_and_may_have_the_only_copy_is_not_forgotten(tmp_path, monkeypatch, ssh):
    nodes = Nodes(tmp_path, ssh)
    with pytest.raises(ManorError, match=r"nothing was changed; .*`manor node remove old --abandon-volumes`"):
        forget(nodes, pytest.fail, monkeypatch.setattr)
    assert nodes.fences == {}


def test_a_majority_that_is_only_cut_off_is_not_given_up(tmp_path, monkeypatch, capsys):
    nodes = Nodes(tmp_path)
    nodes.pin["host"] = "new"
    with pytest.raises(ManorError, match="switch old off and repeat this"):
        forget(nodes, pytest.fail, monkeypatch.setattr, third="dead")
    assert "the majority is not lost: old is only cut off" in capsys.readouterr().err


@pytest.mark.parametrize("third", ["alive", "dead"])
@pytest.mark.parametrize("ssh", ["silent", "no login", "reinstalled"])
def test_a_node_that_is_gone_is_forgotten(tmp_path, monkeypatch, ssh, third):
    nodes = Nodes(tmp_path, ssh)
    if ssh == "reinstalled":
        nodes.login = installed_node(tmp_path / "bare")
        shutil.rmtree(tmp_path / "bare")
    forgotten = []
    monkeypatch.setattr(removal.NodeRemoval, "_drop_member", lambda *_, **__: None)
    forget(nodes, lambda *words, **_: forgotten.extend(words[2]), monkeypatch.setattr, third)
    assert "old" in forgotten


@pytest.mark.parametrize("abandons", [False, True])
def test_removing_a_node_that_is_cut_off_names_a_way_that_forgetting_would_not_refuse(tmp_path, capsys, abandons):
    nodes = Nodes(tmp_path)
    cluster = view_of(view(old="dead", new="alive", third="alive").nodes, nodes.schedule())
    command = removal.NodeRemoval(SimpleNamespace(remote=lambda _: nodes.login), LinesDisplay(), True, abandons)
    with contextlib.nullcontext() if abandons else pytest.raises(ManorError, match="remove old --abandon-volumes`"):
        command._inspect_before_removal(SimpleNamespace(name="old"), cluster)
    assert "old has a copy of shop/data" in capsys.readouterr().err


def check_deletion(nodes, left_ms_ago):
    """Inspect the stale copy on `old`, whose volume is on `new`."""
    left_at = time.time_ns() // 1_000_000 - left_ms_ago
    nodes.pin.update(host="new", ts=left_at, arrivals=[{"host": "new", "generation": left_at}])
    nodes.states["old"] = "alive"
    plan = plan_removal(fetch_inventory(nodes), RemoveRequest(name=KEY, node="old"))
    report_findings(inspect_removal(nodes, [plan]), nodes.said.append)
    return "\n".join(nodes.said)


@pytest.mark.parametrize(("left_ms_ago", "is_written"), [(0, False), (3_600_000, True)])
def test_later_writes_to_a_stale_copy_are_named_before_it_is_deleted(tmp_path, left_ms_ago, is_written):
    said = check_deletion(Nodes(tmp_path), left_ms_ago)
    assert said.startswith("old has a copy of shop/data")
    assert ("the live copy lacks those writes" in said) == is_written


@pytest.mark.parametrize(
    "pin",
    [
        {},
        {"continuous": {"spans": [{"since": 1, "until": 2}]}},
        {"backups": [{"ts": 1, "file": "1.tar.gz", "hosts": ["new"]}]},
        {"off_site": {"ts": 1}, "is_repository_local": True},
    ],
)
def test_a_stale_copy_that_is_the_last_one_is_not_deleted(tmp_path, pin):
    nodes = Nodes(tmp_path)
    nodes.pin.update(pin)
    nodes.states["new"] = "dead"
    with pytest.raises(ManorError, match="`manor volumes promote shop/data old`"):
        check_deletion(nodes, 0)
    nodes.pin.update(off_site={"ts": 1}, is_repository_local=False)
    assert "the live copy of shop/data on new is lost" in check_deletion(nodes, 0)


def test_a_copy_of_a_generation_that_the_cluster_has_missed_is_not_deleted(tmp_path):
    nodes = Nodes(tmp_path)
    write_label(nodes.copy, Label(id="", generation=2**60))
    with pytest.raises(ManorError, match="first delete") as refusal:
        check_deletion(nodes, 0)
    Path(re.search(r"first delete (\S+)", str(refusal.value))[1]).unlink()
    check_deletion(nodes, 0)


def test_a_volume_that_a_cut_off_node_still_uses_is_not_deleted(tmp_path, monkeypatch):
    nodes = Nodes(tmp_path)
    in_use = Inspection(copies={KEY: InspectedCopy(path="/data", users=["shop/db-a.0"])})
    monkeypatch.setattr(evidence, "_INSPECT", lambda *_: in_use)
    with pytest.raises(ManorError, match="bring old back into the cluster"):
        volumes.Volumes(nodes).remove(Namespace(name=KEY, node=None, yes=True))


def test_a_copy_that_is_gone_since_the_last_report_is_not_promoted(tmp_path):
    nodes = Nodes(tmp_path)
    nodes.pin["host"] = "new"
    nodes.states.update(old="alive", new="dead")
    shutil.rmtree(nodes.copy)
    with pytest.raises(ManorError, match="`manor volumes` lists the copies"):
        volumes.Volumes(nodes).promote(Namespace(name=KEY, node="old", yes=True))
