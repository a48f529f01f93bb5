"""Commands that need SSH, on a node that a colleague has added."""

from types import SimpleNamespace

import pytest

from manor.cli.services.containers import reachable_hosts
from manor.config.errors import ManorError
from manor.data.volume_operations.access import VolumeAccess
from manor.deploy.provision import members
from manor.deploy.provision.clusters import Cluster
from tests.deploy.client.responses import decoding
from tests.deploy.provision.simulated_nodes import Computer, Machines

AGENT = SimpleNamespace(get=decoding(lambda path: {"a": {}, "b": {}}))


@pytest.fixture
def cluster(monkeypatch, tmp_path):
    """As it is saved on the first computer, which knows only `a`."""
    machines = Machines("a", "b")
    ann = Computer(machines)
    ann.setup("a")
    Computer(machines).setup("a", "b")
    monkeypatch.setattr(members, "SshNodes", lambda *_: machines)
    return Cluster("default", tmp_path, ann.file)


def test_volumes_reach_it(cluster):
    transfer = VolumeAccess(cluster, AGENT, print)
    assert transfer.remote("b").login == "b"
    assert "login: b" in (cluster.directory / "cluster.yaml").read_text()
    with pytest.raises(ManorError, match="`c` is not in the cluster"):
        transfer.remote("c")
    with pytest.raises(ManorError, match="no SSH login is known for `c`"):
        VolumeAccess(cluster, SimpleNamespace(get=decoding(lambda path: {"c": {}})), print).remote("c")


def test_exec_reaches_it(cluster):
    assert sorted(reachable_hosts(SimpleNamespace(cluster=cluster, agent=AGENT))) == ["a", "b"]
