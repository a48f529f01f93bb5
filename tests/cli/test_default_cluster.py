"""`verwalter-ctl` and `cantal` reach the same cluster as `manor` does."""

import socket
import sys

import pytest

from manor import cli
from manor.cli import project
from manor.cli.default_cluster import default_cluster
from manor.deploy.provision.clusters import Cluster, ClusterFile, Host, NoCluster
from manor.http.client import Client, NoConnection
from tests.deploy.client.responses import decoding_method


@pytest.fixture(autouse=True)
def laptop(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.delenv("CANTAL_URL", raising=False)
    monkeypatch.setattr(project, "OF_A_NODE", tmp_path / "run")
    for name in ("shop", "default"):
        host = Host(login=f"root@{name}", name=name, address="")
        Cluster(name, tmp_path / "manor/clusters" / name, ClusterFile(hosts=(host,))).save()
    (tmp_path / "manor.yaml").write_text("cluster: shop\nroles: {}\n")


@pytest.mark.parametrize(
    ("command", "logins"),
    [
        ("verwalter_ctl explain site", ["root@shop"]),
        ("verwalter_ctl nodes --cluster default", ["root@default"]),
        ("verwalter_ctl --url http://127.0.0.1:8379 nodes", [None]),
        ("verwalter_ctl key generate", []),
        ("cantal peers", ["root@shop"]),
        ("cantal peers --url http://127.0.0.1:22682", [None]),
        ("cantal peers --leave", [None]),
        ("cantal join other", [None]),
    ],
)
def test_commands_go_to_the_cluster_of_manor_yaml(command, logins, monkeypatch):
    contacted = []

    def refuse(client, *_, **__):
        contacted.append(client.through)
        raise NoConnection("refused")

    monkeypatch.setattr(Client, "ask", refuse)
    monkeypatch.setattr(sys, "argv", command.split())
    getattr(cli, f"run_{sys.argv[0]}")()
    assert contacted == logins


def test_a_local_daemon_wins_only_outside_a_project(tmp_path):
    with socket.socket() as daemon:
        daemon.bind(("127.0.0.1", 0))
        port = daemon.getsockname()[1]
        (tmp_path / "manor.yaml").rename("elsewhere")
        assert default_cluster(port) == "default"
        daemon.listen()
        assert default_cluster(port) is None
        (tmp_path / "elsewhere").rename("manor.yaml")
        assert default_cluster(port) == "shop"


def test_a_cluster_is_found_by_its_own_name_where_it_was_not_set_up(tmp_path, monkeypatch):
    """The web UI suggests `--cluster NAME`, also to colleagues and on nodes."""
    monkeypatch.setattr(Client, "get", decoding_method(lambda *_: {"cluster": "blog"}))
    (tmp_path / "manor.yaml").write_text("cluster: deploy@web1\nroles: {}\n")
    assert project.choose_cluster("blog").name == "deploy@web1"
    with pytest.raises(NoCluster):
        project.choose_cluster("blgo")
    (tmp_path / "manor.yaml").unlink()
    (tmp_path / "manor/clusters/default/cluster.yaml").unlink()
    (tmp_path / "run").mkdir()
    assert project.choose_cluster("blog").name == "this machine"
