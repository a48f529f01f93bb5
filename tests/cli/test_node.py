"""What `manor node` refuses, asks and says, before it changes anything."""

import contextlib
from argparse import Namespace
from types import SimpleNamespace
from unittest.mock import Mock

import msgspec
import pytest

from manor.cli.data.volumes import Volumes
from manor.cli.doctor.cluster import check_size
from manor.cli.nodes import node as node_commands
from manor.cli.nodes.removal import NodeRemoval
from manor.config.errors import ManorError
from manor.data.volume_operations.access import VolumeAccess
from manor.data.volume_operations.submission import Operations
from manor.deploy.client import wait
from manor.deploy.provision.clusters import Cluster, ClusterFile, Host
from manor.deploy.provision.errors import SetupFailed
from manor.deploy.provision.forgetting import view_of
from manor.http.client import Refused
from manor.image_delivery.progress import LinesDisplay
from manor.model.responses import Leader, NodeInfo, NodeMode, Status
from manor.model.schedule_parts import Schedule
from manor.model.volumes.operation import Operation, Step
from tests.deploy.client.clock import VirtualClock
from tests.deploy.client.responses import decoding


def view(pins=None, copies="", **states):
    """`copies`: the nodes that have `shop/data`. A later node has more free disk."""
    nodes = {}
    for free_gib, (name, state) in enumerate(states.items()):
        sandbox = {"volumes": ["data"] * (name in copies), "free_gib": free_gib}
        report = {"id": name, "hostname": name, "at": 0, "sandboxes": {"shop": sandbox}}
        nodes[name] = msgspec.convert({"state": state, "report": report}, NodeInfo)
    return view_of(nodes, Schedule({"state": {"_cluster": {"volumes": pins or {}}}}))


def pinned(host, **more):
    return {"shop/data": {"host": host, "ts": 1, **more}}


@pytest.fixture
def removal(tmp_path):
    return NodeRemoval(Cluster("c", tmp_path, ClusterFile()), LinesDisplay())


def test_a_volume_moves_to_the_most_free_disk_but_never_onto_a_stale_copy():
    cluster = view(pinned("a"), "ad", a="alive", b="alive", c="alive", d="alive", e="dead")
    assert cluster.move_targets("a", ["shop/data"]) == ["c", "b"]


def test_a_volume_moves_to_its_projects_others():
    cluster = view(pinned("a") | {"shop/uploads": {"host": "b", "ts": 1}}, "a", a="alive", b="alive", c="alive")
    assert cluster.move_targets("a", ["shop/data"]) == ["b", "c"]


def test_a_volume_without_a_pin_is_named_as_left_behind():
    assert view(None, "a", a="alive").unpinned_on("a") == ["shop/data"]
    assert view(pinned("a"), "a", a="alive").unpinned_on("a") == []


def test_a_script_must_accept_that_such_a_volume_leaves_with_its_node(removal, capsys):
    with pytest.raises(SetupFailed, match="nothing was changed; accept this with --yes"):
        removal._confirm_volumes_that_stay(view(None, "a", a="alive"), "a")
    assert "volume shop/data is not moved, and stays on the disk of a" in capsys.readouterr().err
    removal._confirm_volumes_that_stay(view(pinned("a"), "a", a="alive"), "a")
    NodeRemoval(removal.cluster, removal.display, confirmed=True)._confirm_volumes_that_stay(
        view(None, "a", a="alive"), "a"
    )


def test_a_drain_that_leaves_host_paths_behind_must_be_accepted(monkeypatch):
    actions = []
    monkeypatch.setattr(node_commands, "_node_name", lambda _, name: name)
    monkeypatch.setattr(node_commands, "host_writers", lambda *_: ["shop/files"])
    monkeypatch.setattr(node_commands, "warning_of_kills", lambda *_: contextlib.nullcontext())
    monkeypatch.setattr(node_commands, "change_node", lambda _, action: actions.append(action.node))
    monkeypatch.setattr(node_commands, "read_view", lambda _: view(a="alive"))
    monkeypatch.setattr(node_commands.ClusterView, "fetch", lambda _: view(a="alive"))
    monkeypatch.setattr(node_commands, "runs_on", lambda *_: [])
    with pytest.raises(ManorError, match="nothing was changed; settle the hazard above, or accept it with --yes"):
        node_commands._drain(Mock(options=Namespace(node="a", no_wait=True, yes=False)))
    assert actions == []
    node_commands._drain(Mock(options=Namespace(node="a", no_wait=True, yes=True)))
    assert actions == ["a"]


def test_a_dead_node_with_a_volume_is_not_removed(removal):
    with pytest.raises(SetupFailed, match=r"only current copy of volume shop/data.*`manor node forget a`"):
        removal._plan_moves(view(pinned("a"), a="dead", b="alive", c="alive"), "a", None)


@pytest.mark.parametrize("holder", ["alive", "dead"])  # SSH may reach a machine whose daemons are down
def test_the_only_backup_of_a_lost_volume_is_not_wiped(holder):
    pins = pinned("a", backups=[{"ts": 1, "file": "1.tar.gz", "hosts": ["a", "b"]}])
    view(pins, "a", a="alive", b=holder, c="alive").require_no_last_backup("b")
    with pytest.raises(SetupFailed, match="b has the only backup of volume shop/data"):
        view(pins, "a", a="dead", b=holder, c="alive").require_no_last_backup("b")


def test_a_stored_backup_of_a_lost_volume_is_wiped_only_if_the_repository_has_one_as_new():
    stored = [{"ts": 5, "file": "5.tar.gz", "hosts": ["a", "b"]}]
    states = {"a": "dead", "b": "alive", "c": "alive"}
    view(pinned("a", backups=stored, off_site={"ts": 6}), **states).require_no_last_backup("b")
    with pytest.raises(SetupFailed, match="b has the newest backup of volume shop/data"):
        view(pinned("a", backups=stored, off_site={"ts": 4}), **states).require_no_last_backup("b")


def test_the_last_active_node_is_not_drained_for_removal():
    cluster = view(a="alive", b="alive")
    cluster.nodes["b"] = msgspec.structs.replace(cluster.nodes["b"], instances=1)
    cluster.require_active_successor("b")
    cluster.nodes["a"] = msgspec.structs.replace(cluster.nodes["a"], mode=NodeMode(mode="drain"))
    with pytest.raises(SetupFailed, match="`manor node activate a`"):
        cluster.require_active_successor("b")


def test_a_removal_does_not_cost_the_majority():
    view(a="alive", b="alive").require_majority_without(["b"])
    with pytest.raises(SetupFailed, match="`manor node forget c`"):
        view(a="alive", b="alive", c="dead").require_majority_without(["b"])


@pytest.mark.parametrize(
    ("cluster", "names", "error"),
    [
        (view(a="alive", b="unmanaged", c="alive"), ["b"], "b is running"),
        (view(a="alive", b="dead", c="dead"), ["b"], "`manor node forget b c`"),
    ],
)
def test_forget_refuses(cluster, names, error):
    with pytest.raises(SetupFailed, match=error):
        cluster.risks_of_forgetting(names)


@pytest.mark.parametrize(
    ("cluster", "names", "warning", "needs_yes"),
    [
        (view(a="alive", b="alive", c="dead"), ["c"], "", False),
        (view(a="alive", b="dead"), ["b"], "a will go on without b", False),
        (view(a="alive", b="dead", c="dead"), ["b", "c"], "that only the lost nodes stored are undone", True),
        (view(pinned("c"), a="alive", b="alive", c="dead"), ["c"], "volume shop/data is on c", True),
    ],
)
def test_a_script_needs_yes_only_where_data_may_be_lost(removal, capsys, cluster, names, warning, needs_yes):
    risks = cluster.risks_of_forgetting(names)
    if needs_yes:
        with pytest.raises(SetupFailed, match="--yes"):
            removal._confirm(risks)
    NodeRemoval(removal.cluster, removal.display, confirmed=needs_yes)._confirm(risks)
    errors = capsys.readouterr().err
    assert warning in errors and bool(errors) == bool(warning)


@pytest.mark.parametrize(("count", "text"), [(1, "not the loss of its disk"), (2, "do not fail over"), (3, None)])
def test_doctor_states_the_limits_of_a_small_cluster(tmp_path, count, text):
    hosts = tuple(Host(login=f"n{number}", name=f"n{number}", address=f"10.0.0.{number}") for number in range(count))
    findings = list(check_size(Cluster("c", tmp_path, ClusterFile(hosts=hosts)), []))
    assert [text in str(finding) for finding in findings] == ([True] if text else [])


def test_a_node_that_was_just_forgotten_is_not_asked_for_its_volume():
    cluster = {"forgotten": {"a": 1}, "volumes": pinned("a")}
    nodes = {"a": {"state": "suspect", "report": None}, "b": {"state": "alive", "report": None}}
    responses = {"/v1/schedule": {"data": {"state": {"_cluster": cluster}}}, "/v1/nodes": nodes}
    volumes = Volumes(VolumeAccess(None, SimpleNamespace(get=decoding(responses.get)), print))
    with pytest.raises(ManorError, match="is on a, which is dead"):
        volumes.move(Namespace(name="shop/data", node="b"))


@pytest.fixture
def remove_during_move(removal, monkeypatch):
    """Remove a node while `shop/data` moves from `a` to `b`. Returns the volume's node at the time of the drain."""
    pins, drained = pinned("a"), []
    move = Operation(reason="a move to b", steps=[Step(volume="shop/data", source="a", target="b")])
    responses = {"/v1/status": Status(leader=Leader(hostname="c")), "/v1/nodes?brief=1": {}}
    survivors = SimpleNamespace(any_agent=lambda: SimpleNamespace(get=decoding(responses.__getitem__)))

    def refuse(*_, **__):
        raise ManorError(move.busy_message)

    def remove(name):
        removal._leave_cluster(Host(login=name, name=name, address="192.0.2.1"), survivors, is_reachable=True)
        return drained[0]

    monkeypatch.setattr("manor.cli.nodes.removal.read_view", lambda _: view(pins, a="alive", b="alive", c="alive"))
    monkeypatch.setattr("manor.cli.nodes.removal.stores_copy", lambda _: False)
    monkeypatch.setattr(VolumeAccess, "apply", refuse)
    monkeypatch.setattr(Operations, "read", lambda _: {"1": move})
    monkeypatch.setattr(Operations, "follow", lambda *_: pins.update(pinned("b")))
    monkeypatch.setattr(NodeRemoval, "_evacuate", lambda *_: drained.append(pins["shop/data"]["host"]))
    monkeypatch.setattr("manor.cli.nodes.removal.verify_operation", lambda *_: None)
    monkeypatch.setattr("manor.cli.nodes.removal.wait_for_moves", lambda *_: [])
    monkeypatch.setattr(NodeRemoval, "_wait_for_runs", lambda *_: None)
    monkeypatch.setattr(NodeRemoval, "_leave_while_running", lambda *_: True)
    return remove


@pytest.mark.parametrize(("removed", "holder"), [("a", "b"), ("c", "a")])
def test_a_removal_waits_only_for_moves_off_its_node(remove_during_move, removed, holder):
    assert remove_during_move(removed) == holder


@pytest.mark.parametrize("check", ["verify_operation", "wait_for_moves", "NodeRemoval._wait_for_runs"])
def test_a_node_stays_while_a_moved_service_fails_or_a_job_runs(remove_during_move, monkeypatch, check):
    def fail(*_):
        raise ManorError("not yet")

    monkeypatch.setattr(f"manor.cli.nodes.removal.{check}", fail)
    monkeypatch.setattr(NodeRemoval, "_leave_while_running", lambda *_: pytest.fail("it has left"))
    with pytest.raises(ManorError, match="not yet"):
        remove_during_move("a")


def test_a_storage_node_that_no_report_names_is_not_removed(remove_during_move, monkeypatch):
    monkeypatch.setattr("manor.cli.nodes.removal.stores_copy", lambda _: True)
    with pytest.raises(ManorError, match="c has data of Ceph"):
        remove_during_move("c")


def test_a_node_that_is_receiving_a_volume_is_not_removed(remove_during_move):
    with pytest.raises(ManorError, match="shop/data is busy with a move to b"):
        remove_during_move("b")


def test_a_removed_leader_is_awaited_until_another_leads(removal, monkeypatch):
    monkeypatch.setattr(wait, "clock", VirtualClock())
    leaders = [Leader(hostname="a"), None, Leader(hostname="b")]
    members = {"a": {"former_ids": []}}
    agent = SimpleNamespace(
        get=decoding(lambda path: Status(leader=leaders.pop(0)) if path == "/v1/status" else members)
    )
    monkeypatch.setattr("manor.cli.nodes.removal.change_node", lambda *_, **__: members.clear())
    removal._leave_while_running(agent, "a")
    assert not leaders


def test_the_last_node_needs_no_schedule_to_be_removed(removal, monkeypatch):
    requested = []

    def get(path, _into):
        requested.append(path)
        raise Refused("no schedule yet", 404, {})

    monkeypatch.setattr("manor.cli.nodes.removal.read_view", lambda _: view({}, a="alive"))
    monkeypatch.setattr(Cluster, "agent", lambda *_: SimpleNamespace(get=get))
    removal._check_last_node(Host(login="a", name="a", address="192.0.2.1"))
    assert requested == ["/v1/schedule"]


def operations_beside_a_silent_node(monkeypatch, holder, silent, lines):
    """Node `b` is silent."""
    monkeypatch.setattr(wait, "clock", VirtualClock())
    report = {"id": "a", "hostname": "a", "at": 0, "volume_operations": {}}
    responses = {
        "/v1/status": {"leader": {"hostname": "a"}},
        "/v1/nodes": {"a": {"state": "alive", "report": report}, "b": silent},
        "/v1/schedule": {"data": {"state": {"_cluster": {"volumes": pinned(holder)}}}},
    }
    agent = SimpleNamespace(get=lambda path, kind=object: msgspec.convert(responses[path], kind))
    return Operations(agent, None, lines.append)


LAST_REPORT = {"id": "b", "hostname": "b", "at": 0, "volume_operations": {}}


@pytest.mark.parametrize("silent", [{"state": "unmanaged"}, {"state": "unmanaged", "report": LAST_REPORT}, {}])
@pytest.mark.parametrize(("holder", "target", "backups"), [("b", "a", []), ("a", "b", []), ("a", "a", ["b"])])
def test_a_volume_does_not_leave_or_reach_a_node_that_never_reports(monkeypatch, silent, holder, target, backups):
    lines = []
    operations = operations_beside_a_silent_node(monkeypatch, holder, silent, lines)
    with pytest.raises(ManorError, match="manor on b does not respond, so no volume was changed"):
        operations.require_participants([Step(volume="shop/data", target=target)], backups)
    assert lines == ["waiting for manor to respond on b"]


def test_a_silent_node_that_takes_no_part_is_not_awaited(monkeypatch):
    operations = operations_beside_a_silent_node(monkeypatch, "a", {"state": "unmanaged"}, [])
    operations.require_participants([Step(volume="shop/data", target="a")])
    assert wait.now() == 0


def test_an_operation_is_refused_if_no_majority_can_store_it(monkeypatch):
    full = {"state": "alive", "report": LAST_REPORT, "errors": {"disk": "No space left on device"}}
    operations = operations_beside_a_silent_node(monkeypatch, "a", full, [])
    with pytest.raises(ManorError, match=r"cannot write to the disk of b, .* no volume was changed; free space"):
        operations.require_participants([Step(volume="shop/data", target="a")])
