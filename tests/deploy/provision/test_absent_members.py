"""Setup while members are down, and machines that come back after they were forgotten."""

import pytest
from msgspec.structs import replace

from manor.deploy.provision import local_copy, planning
from manor.deploy.provision.clusters import Cluster
from manor.deploy.provision.errors import SetupFailed
from manor.deploy.provision.node_state import NodeState
from manor.deploy.provision.record import Settings, live_tokens, with_member, with_tokens, without_member
from manor.deploy.provision.setup import _Setup
from manor.image_delivery.progress import LinesDisplay
from tests.deploy.provision.simulated_nodes import Computer, Machines, new_token


@pytest.fixture
def machines():
    return Machines("a", "b", "c", "d")


@pytest.fixture
def computer(machines):
    computer = Computer(machines)
    computer.setup("a", "b", "c")
    return computer


def test_a_replacement_is_added_while_a_member_is_down(machines, computer):
    machines.down = {"b"}
    computer.setup("d")
    assert machines.states["d"].cluster_keys == machines.states["a"].cluster_keys
    machines.down = set()
    machines.sync()
    assert [sorted(machines.states[name].record.live_members) for name in "bd"] == [["a", "b", "c", "d"]] * 2


def test_the_survivors_of_a_lost_majority_can_be_upgraded_but_take_in_nobody(machines, computer):
    machines.down = {"b", "c"}
    assert planning.logins_to_set_up(computer.survey()) == ["a"]
    with pytest.raises(SetupFailed, match=r"needs a majority .* `manor node forget b c`"):
        computer.setup("d")
    machines.down, machines.states["b"] = {"c"}, NodeState(name="b")
    with pytest.raises(SetupFailed, match=r"needs a majority .* `manor node forget b c`"):
        computer.setup()


@pytest.mark.parametrize("was_down", [False, True])
def test_a_member_gets_the_token_that_it_missed_before_its_upgrade(machines, computer, tmp_path, monkeypatch, was_down):
    cluster = Cluster("test", tmp_path, computer.file)
    record, _ = local_copy.with_personal_token(cluster, computer.survey().record)
    for name in "ac" if was_down else "abc":
        machines.install(name, record)
    shared = []
    monkeypatch.setattr(machines, "share_tokens", lambda _, record: shared.append(live_tokens(record)), raising=False)
    run = _Setup(cluster, planning.SetupOptions(), LinesDisplay(), machines)
    run.record, run.facts = run.survey.record, []
    monkeypatch.setattr("manor.deploy.provision.setup.upgrade_in_turn", lambda *_: shared.append("upgrade"))
    run._upgrade(cluster, {})
    assert shared == ([live_tokens(record), "upgrade"] if was_down else ["upgrade"])


def test_a_running_member_is_not_left_out(machines, computer, monkeypatch):
    read = machines.read
    monkeypatch.setattr(machines, "read", lambda logins: read(logins) | {"b": "b: permission denied"})
    with pytest.raises(SetupFailed, match="b: permission denied\nnothing was changed"):
        computer.setup("d")


@pytest.mark.parametrize(
    ("flag", "change"),
    [("--etc", {"etc": "new"}), ("--encrypt", {"wireguard_network": "10.0.0.0/8"}), ("--listen", {})],
)
def test_new_settings_need_all_members(machines, computer, flag, change):
    wanted = Settings(default_sandbox=True, **change)
    planning.require_all_members_for(computer.survey(), wanted, moves_a_member=not change)
    machines.down = {"b"}
    planning.require_all_members_for(computer.survey(), Settings(default_sandbox=True), moves_a_member=False)
    with pytest.raises(SetupFailed, match=f"a change of {flag} must reach all nodes"):
        planning.require_all_members_for(computer.survey(), wanted, moves_a_member=not change)


def add_token(record):
    return with_tokens(record, [new_token("bob", "admin")])


def remove_a_member(record):
    return without_member(add_token(record), "b")


def vouch_for_itself(record):
    for address in ("x", "y", "z"):
        record = with_member(record, "a", replace(record.members["a"], address=address))
    return add_token(record)


@pytest.mark.parametrize("change", [add_token, remove_a_member, vouch_for_itself])
def test_changes_on_a_forgotten_machine_never_reach_the_cluster(machines, computer, change):
    colleague, ann = Computer(machines), new_token("ann")
    machines.down = {"a"}
    colleague.login("b", ann)
    colleague.remove("a")
    machines.down = set()
    machines.install("a", change(machines.states["a"].record))
    for named, members in (((), ["b", "c"]), (("a",), ["a", "b", "c"])):
        computer.setup(*named)
        machines.sync()
        for name in members:
            assert machines.states[name].tokens == (ann,)
            assert sorted(machines.states[name].record.live_members) == members


def test_a_machine_that_an_older_release_forgot_brings_no_tokens_back(machines):
    stale = Computer(machines)
    stale.setup("a")
    old = NodeState(name="b", cluster_keys=machines.states["a"].cluster_keys, tokens=(new_token("bob"),))
    machines.states["b"] = old
    stale.file.hosts += (replace(stale.file.hosts[0], login="b", name="b"),)
    survey = stale.survey()
    assert (live_tokens(survey.record), list(survey.logins), list(survey.unlisted)) == ((), ["a"], ["b"])
    stale.setup("b")
    assert machines.states["b"].tokens == () and list(machines.states["a"].record.live_members) == ["a", "b"]
