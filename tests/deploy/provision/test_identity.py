"""A node is its machine id: new host names, second logins and clones."""

import socket
import subprocess

import pytest
from msgspec.structs import replace

from manor.deploy.provision.clones import clone_problems
from manor.deploy.provision.errors import SetupFailed
from manor.deploy.provision.node_state import NodeState, Peer
from manor.host.shell import PRINT_NODE_NAME
from manor.http.trust.node_name import node_name
from tests.deploy.provision.simulated_nodes import Computer, Machines

FILES = {
    "machine-id": "1\n",
    "manor/node.id": "1\n",
    "manor/cluster.key": "key",
    "manor/setup.json": '{"verwalter":"--host 10.0.0.1 --hostname Db.first --name Db.first"}',
}


@pytest.mark.parametrize(
    ("changes", "keeps_name"),
    [
        ({}, True),
        ({"manor/node.id": None}, True),
        ({"machine-id": "2\n"}, False),
        ({"manor/cluster.key": None}, False),
        ({"manor/setup.json": None}, False),
    ],
)
def test_setup_and_the_daemons_agree_on_the_name(tmp_path, changes, keeps_name):
    (tmp_path / "etc/manor").mkdir(parents=True)
    for path, text in (FILES | changes).items():
        if text is not None:
            (tmp_path / "etc" / path).write_text(text)
    printed = subprocess.check_output(["sh", "-euc", PRINT_NODE_NAME.replace("/etc/", "etc/")], cwd=tmp_path, text=True)
    assert printed.strip() == node_name(tmp_path) == ("Db.first" if keeps_name else socket.gethostname())


@pytest.mark.parametrize(
    "changes", [{}, {"machine_id": "2"}, {"machine_id": "2", "name": "b"}, {"cluster_keys": (), "record": None}]
)
def test_a_clone_does_not_take_the_place_of_its_original(changes):
    machines = Machines("a")
    computer = Computer(machines)
    computer.setup("a")
    original = replace(machines.states["a"], machine_id="1", addresses=("10.0.0.1",))
    machines.states = {"a": original, "other": original}
    assert computer.survey("other").logins == {"a": "other"}
    machines.states["other"] = replace(original, addresses=("10.0.0.2",), **changes)
    with pytest.raises(SetupFailed, match=r"other: has the (machine id|node name|node key) of a \(cloned"):
        computer.survey("other")
    machines.down = {"a"}
    if not changes:
        assert computer.survey("other").logins == {"a": "other"}, "without the original, it is a new address"


def test_the_machine_id_of_a_member_that_is_down_is_taken():
    member = NodeState(name="a", machine_id="1", cluster_keys=("ab",), peers=(Peer("b", (), False, "2"),))
    (problem,) = clone_problems(["c"], {"a": member, "c": NodeState(name="c", machine_id="2")}, {"b": "root@b"})
    assert problem.startswith("c: has the machine id of b, which does not respond as root@b")
