"""A command that loses the node of its SSH connection continues through another one."""

import pytest
from msgspec.structs import replace

from manor.deploy.client.connection import Connection
from manor.deploy.deployment.execute.upload import open_upload_channel
from manor.deploy.provision.clusters import Cluster, ClusterFile, Host
from manor.http.client import NoConnection
from manor.model.actions import Remove

# Logs the request, and responds with the login, unless the file LOGIN.off exists.
SSH = r"""
cd "$(dirname "$0")"
for login; do :; done
if [ -e "$login.off" ]; then echo 'No route to host' >&2; exit 255; fi
read -r method path _
echo "$login $method $path" >> requests
printf 'HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 12\r\n\r\n{"node":"%s"}' "$login"
exec cat > /dev/null
"""


@pytest.fixture
def cluster(tmp_path):
    (tmp_path / "connect").write_text(SSH)
    hosts = tuple(Host(login=name, name=name, address=name) for name in "ab")
    return Cluster("c", tmp_path, ClusterFile(hosts=hosts, ssh=f"sh {tmp_path}/connect"))


def test_an_action_and_later_reads_go_to_another_node(cluster, tmp_path):
    agent = cluster.any_agent()
    copy = replace(agent, answer_within_s=60)
    (tmp_path / "a.off").touch()
    assert Connection(agent)._send_action(Remove(role="shop").to_document()) == {"node": "b"}
    (tmp_path / "a.off").unlink()
    assert agent.get("/v1/nodes") == copy.get("/v1/nodes") == {"node": "b"}


def test_a_failed_read_is_repeated_on_another_node(cluster, tmp_path):
    agent = cluster.any_agent()
    (tmp_path / "a.off").touch()
    assert agent.get("/v1/nodes") == {"node": "b"}


def test_a_failed_write_is_not_repeated(cluster, tmp_path):
    agent = cluster.any_agent()
    (tmp_path / f"{agent.through}.off").touch()
    with pytest.raises(NoConnection, match="No route to host"):
        agent.send("POST", "/v1/resign", {})
    assert agent.get("/v1/nodes") != {"node": agent.through}
    assert "resign" not in (tmp_path / "requests").read_text()


def test_it_recovers_after_all_nodes_were_off(cluster, tmp_path):
    agent = cluster.any_agent()
    for name in "ab":
        (tmp_path / f"{name}.off").touch()
    with pytest.raises(NoConnection, match=r"cannot connect to cluster `c`: .*No route to host"):
        agent.get("/v1/nodes")
    (tmp_path / "b.off").unlink()
    assert agent.get("/v1/nodes") == {"node": "b"}


def test_an_upload_stays_with_the_node_that_gets_its_files(cluster, tmp_path):
    agent, transport = open_upload_channel(cluster)
    (tmp_path / f"{transport.host}.off").touch()
    for _ in range(2):
        with pytest.raises(NoConnection, match=f"tunnel to {transport.host}"):
            agent.get("/v1/nodes")
