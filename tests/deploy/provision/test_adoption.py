"""What setup concludes from the nodes and from a computer's saved copy."""

import pytest
from msgspec.structs import replace

from manor.deploy.provision import credentials, planning
from manor.deploy.provision.clusters import ClusterFile, Host
from manor.deploy.provision.errors import SetupFailed, TwoClusters
from manor.deploy.provision.keyring import live_keys
from manor.deploy.provision.node_state import NodeState, Peer, parse_record
from manor.deploy.provision.record import Settings, live_tokens
from manor.deploy.provision.survey import survey_cluster
from manor.deploy.provision.wireguard_peer import WireguardPeer
from manor.lithos.process_config import DEFAULT_SANDBOX_KEY
from tests.deploy.provision.simulated_nodes import Computer, Machines, new_secret, new_token


@pytest.fixture
def machines():
    return Machines("a", "b", "c", "d")


def founder(machines, *names):
    computer = Computer(machines)
    computer.setup(*names)
    return computer


def edit(machines, names, **changes):
    for name in names:
        machines.states[name] = replace(machines.states[name], **changes)


def test_a_second_computer_adopts_the_cluster_through_one_node_and_changes_nothing(machines):
    founder(machines, "a", "b").create(new_token("ci"))
    before = dict(machines.states)
    assert [host.name for host in founder(machines, "b").file.hosts] == ["a", "b"]
    assert machines.states == before


def test_a_new_node_gets_the_keys_from_the_cluster_after_a_lost_laptop(machines):
    founder(machines, "a")
    founder(machines, "a", "b")
    first, added = machines.states["a"], machines.states["b"]
    assert (added.cluster_keys, added.secret_keys) == (first.cluster_keys, first.secret_keys)


def test_tokens_that_were_added_or_deleted_by_hand_on_one_node_reach_the_others(machines):
    computer, old, new = founder(machines, "a", "b"), new_token("old"), new_token("ci")
    computer.create(old)
    edit(machines, "b", tokens=(new,))
    computer.setup()
    assert machines.states["a"].tokens == (new,)


def test_a_manual_rotation_stays_even_if_the_old_key_is_put_back(machines):
    computer, new = founder(machines, "a", "b"), new_secret()
    old = machines.states["a"].cluster_keys
    edit(machines, "ab", cluster_keys=(new,))
    computer.setup()
    edit(machines, "ab", cluster_keys=old)
    computer.setup()
    assert [machines.states[name].cluster_keys for name in "ab"] == [(new,), (new,)]


def test_a_wrong_key_on_one_node_is_repaired_and_does_not_spread(machines):
    computer = founder(machines, "a", "b", "c")
    keys = machines.states["a"].cluster_keys
    edit(machines, "b", cluster_keys=(new_secret(),))
    computer.setup()
    assert {machines.states[name].cluster_keys for name in "abc"} == {keys}


def test_a_restored_key_file_does_not_make_an_old_key_for_secrets_current(machines):
    computer = founder(machines, "a", "b")
    old = machines.states["a"].secret_keys
    computer.rotate()
    rotated = machines.states["a"].secret_keys
    edit(machines, "a", secret_keys=old)
    computer.setup()
    assert machines.states["a"].secret_keys == rotated != old


@pytest.mark.parametrize("has_records", [True, False])
def test_members_of_two_clusters_are_refused(machines, has_records):
    first = founder(machines, "a")
    founder(machines, "b")
    if not has_records:
        edit(machines, "ab", record=None)
    for computer, named in ((Computer(machines), "ab"), (first, "b")):
        with pytest.raises(TwoClusters, match=r"[ab] and [ab] belong to different clusters"):
            computer.setup(*named)


@pytest.mark.parametrize("was_down", [False, True])
def test_a_stale_computer_adds_a_removed_node_only_when_it_is_named(machines, was_down):
    stale = founder(machines, "a", "b")
    machines.down = {"b"} if was_down else set()
    colleague = Computer(machines)
    colleague.login("a", new_token("ann"))
    colleague.remove("b")
    machines.down = set()
    assert stale.survey().dropped == ["b"]
    stale.setup()
    assert list(machines.states["a"].record.live_members) == ["a"]
    stale.setup("b")
    assert list(machines.states["a"].record.live_members) == ["a", "b"]


def test_a_computer_that_knows_only_a_removed_node_starts_no_cluster_and_joins_no_other(machines):
    stale = founder(machines, "a")
    founder(machines, "a", "b").remove("a")
    with pytest.raises(SetupFailed, match="a: no longer in any cluster; name a current node"):
        stale.setup()
    founder(machines, "a")
    with pytest.raises(TwoClusters, match="a belongs to another cluster than the one saved"):
        stale.setup()
    assert stale.survey("b").logins == {"b": "b"}


def test_a_new_machine_does_not_start_a_second_cluster_while_the_members_are_down(machines):
    computer = founder(machines, "a")
    machines.down = {"a"}
    with pytest.raises(SetupFailed, match="a: no route to host"):
        computer.setup("b")
    assert machines.states["b"].is_blank


def test_a_rotation_never_cuts_off_a_running_node(machines, monkeypatch):
    computer = founder(machines, "a", "b")
    before, read = dict(machines.states), machines.read
    monkeypatch.setattr(machines, "read", lambda logins: read(logins) | {"b": "b: permission denied"})
    with pytest.raises(SetupFailed, match="b is running and would be cut off"):
        computer.rotate()
    assert machines.states == before


class Logins(dict):
    def read(self, logins):
        return {login: self.get(login, f"{login}: unknown host") for login in logins}


def old_node(name, number, other, **fields):
    """A node of a WireGuard mesh, as a release without records set it up."""
    mesh = f"Address = 10.212.0.{number}/16\n[Peer]\nPublicKey = K{other}=\nAllowedIPs = 10.212.0.{other}/32\n"
    return NodeState(
        name=name,
        daemon_options=f'OPTIONS="--host 10.212.0.{number} --cluster-name shop"',
        wireguard=f"{mesh}Endpoint = 192.0.2.{other}:51821\n",
        sandboxes={"default-sandbox": DEFAULT_SANDBOX_KEY},
        **fields,
    )


def test_a_cluster_of_an_older_release_is_read_from_its_files():
    old, new, admin, ci = new_secret(), new_secret(), new_token("setup"), new_token("ci")
    first = old_node("a", 1, 2, cluster_keys=(new, old), tokens=(admin,), secret_keys={DEFAULT_SANDBOX_KEY: ("one",)})
    second = old_node("b", 2, 1, cluster_keys=(new,), tokens=(admin, ci), secret_keys={DEFAULT_SANDBOX_KEY: ("two",)})
    nodes = Logins({"me@a": replace(first, peers=(Peer("b", (), True),), has_etc=True), "me@b": second})
    survey = survey_cluster(nodes, ClusterFile(), ["me@a"])
    record = survey.record
    assert (record.name, survey.logins) == ("shop", {"a": "me@a", "b": "me@b"})
    assert record.settings == Settings(default_sandbox=True, wireguard_network="10.212.0.0/16", etc="")
    assert record.members["b"].wireguard == WireguardPeer(
        address="10.212.0.2", public_key="K2=", endpoint="192.0.2.2:51821"
    )
    assert (live_keys(record.cluster_keys), set(live_tokens(record))) == ((new,), {admin, ci})
    assert live_keys(record.secret_keys[DEFAULT_SANDBOX_KEY]) == ("one", "two")


def test_a_node_that_an_older_release_removed_stays_out(machines):
    edit(machines, "a", cluster_keys=(new_secret(),))
    saved = ClusterFile(hosts=tuple(Host(login=name, name=name, address="") for name in "ab"))
    survey = survey_cluster(machines, saved)
    assert (planning.logins_to_set_up(survey), survey.dropped) == (["a"], ["b"])


def test_a_colleagues_ssh_alias_that_leads_elsewhere_is_not_trusted(machines):
    founder(machines, "a", "b")
    survey = survey_cluster(Logins(a=machines.states["a"], b=NodeState(name="printer")), ClusterFile(), ["a"])
    assert survey.unreachable == {"b": "b: is no longer the node b"}


@pytest.mark.parametrize(
    ("cluster", "installed", "now", "expected"),
    [
        ("1", "1", "2", False),
        ("2", "1", "1", True),
        ("2", "1", "2", False),
        ("2", None, "1", True),
        ("", None, "1", False),
    ],
)
def test_a_remembered_etc_does_not_undo_a_colleagues(cluster, installed, now, expected):
    assert planning.is_etc_outdated(Settings(etc=cluster), ClusterFile(etc_digest=installed), now) is expected


@pytest.mark.parametrize(
    ("etc", "own", "delete", "expected"),
    [
        (None, None, False, ["lithos/sandboxes/shop.yaml"]),
        ("digest", None, False, ["lithos/sandboxes/shop.yaml", "cantal/alerts.yaml"]),
        ("digest", {"cantal/own.yaml": (b"", False)}, False, ["lithos/sandboxes/shop.yaml", "cantal/own.yaml"]),
        ("digest", {"lithos/own.yaml": (b"", False)}, True, ["lithos/own.yaml"]),
    ],
)
def test_a_new_node_gets_the_files_that_only_the_members_have(etc, own, delete, expected):
    member = dict.fromkeys(["lithos/sandboxes/shop.yaml", "cantal/alerts.yaml"], (b"", False))
    assert list(planning.etc_for_new_node(Settings(etc=etc), own, member, delete=delete)) == expected


def test_a_record_cannot_add_lines_to_configuration_files():
    with pytest.raises(SetupFailed, match=r"cluster\.json:1:1: Expected `str` matching"):
        parse_record(b'{"id": "1", "name": "shop", "members": {"a": {"login": "a", "address": "1\\nPostUp = x"}}}')


def test_any_user_gets_a_valid_token_name():
    assert credentials.personal_token_name("_jörg.k", "mac.local") == "j-rg-k@mac"


@pytest.mark.parametrize(
    ("options", "has_fixed_roles", "expected"),
    [({"cantal": "--host a"}, False, False), ({}, True, False), ({}, False, True)],
)
def test_adoption_does_not_turn_the_default_sandbox_on_again(options, has_fixed_roles, expected):
    """Only the computer that ran `--no-default-sandbox` has saved options. Another one goes by the node's files."""
    nodes = Logins(a=old_node("a", 1, 2, cluster_keys=(new_secret(),), has_fixed_roles=has_fixed_roles))
    saved = ClusterFile(hosts=(Host(login="a", name="a", address="", options=options),), default_sandbox=False)
    assert survey_cluster(nodes, saved).record.settings.default_sandbox is expected
