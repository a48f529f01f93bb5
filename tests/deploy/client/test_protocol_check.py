"""Commands on a cluster in which a node has another protocol number."""

import msgspec
import pytest

from manor.cli import protocol_rules
from manor.cli.runner import FAILED
from manor.deploy.client.connection import Connection
from manor.http import client
from manor.model.protocol import PROTOCOL
from manor.model.protocol_1 import REPORT_FIELDS
from manor.model.responses import NodeInfo
from tests.deploy.client import test_troubles
from tests.deploy.client.test_troubles import ROWS, command_names
from tests.deploy.client.troubled_cluster import LEADER, WORKER

cluster = test_troubles.cluster

OLDER = f"manor on {LEADER} is older than on this computer; upgrade the nodes with `manor setup`"
# The first two only read. The others are stopped by the checks over SSH, for which this cluster has stand-ins.
CHANGING = sorted(ROWS.keys() - {"wait", "volumes wait", "node start-services", "node forget"})


def give_protocol(cluster, node, number):
    cluster.protocols[node] = number
    cluster._round()


@pytest.mark.parametrize("command", CHANGING)
def test_a_command_changes_nothing_while_a_node_is_older(cluster, command):
    row = ROWS[command]
    if row.after:
        assert cluster.manor(row.after) == 0, cluster.output
    row.prepare(cluster)
    give_protocol(cluster, LEADER, PROTOCOL - 1)

    assert cluster.manor(f"{command} {row.arguments}") == FAILED
    assert cluster.output.endswith(OLDER)
    assert cluster.changes == []


def test_a_newer_node_is_never_answered_with_setup(cluster):
    give_protocol(cluster, LEADER, PROTOCOL - 1)
    give_protocol(cluster, WORKER, PROTOCOL + 1)
    assert cluster.manor("stop") == FAILED
    assert cluster.output == f"manor stop: manor on {WORKER} is newer than on this computer; upgrade manor here"


@pytest.mark.parametrize("words", ["ps", "status", "volumes", "node list", "deploy --no-build --dry-run"])
def test_a_command_that_only_reads_warns_once(cluster, words):
    status = cluster.manor(words)
    give_protocol(cluster, LEADER, PROTOCOL - 1)
    assert cluster.manor(words) == status
    assert cluster.output.count(f"warning: {OLDER}") == 1


def test_the_check_costs_a_deployment_no_round_trip(cluster, monkeypatch):
    trips = []
    open_tunnel = client.tunnel
    monkeypatch.setattr(client, "tunnel", lambda *arguments: trips.append(1) or open_tunnel(*arguments))

    def count_trips():
        trips.clear()
        assert cluster.manor("deploy --no-build --no-follow") == 0, cluster.output
        cluster.advance(60)
        cluster.build()
        return len(trips)

    count_trips()
    checked = count_trips()
    monkeypatch.setattr(Connection, "check_protocol", lambda _: None)
    assert checked == count_trips()


def test_a_dead_node_does_not_count(cluster):
    cluster.cut_off("n2" if LEADER == "n1" else "n1")
    give_protocol(cluster, *cluster._stale, PROTOCOL - 1)
    assert cluster.manor("stop app") == 0, cluster.output


def test_a_leader_that_appears_during_the_command_is_asked_too(cluster):
    give_protocol(cluster, LEADER, PROTOCOL - 1)
    cluster.has_leader = False
    cluster.at(cluster.time + 5, lambda: setattr(cluster, "has_leader", True))
    assert cluster.manor("stop app") == FAILED
    assert cluster.output.endswith(OLDER)
    assert cluster.changes == []


@pytest.mark.parametrize(("fields", "protocol"), [(msgspec.to_builtins(REPORT_FIELDS), 2), ({"features": ["tee"]}, 1)])
def test_a_report_that_a_leader_of_1_1_0_passes_on(fields, protocol):
    node = msgspec.convert({"report": {"id": "a", "hostname": "a", "at": 0, **fields}}, NodeInfo)
    assert node.protocol == protocol


def test_the_commands_that_only_read_exist():
    names = {*command_names(), "certificate list"}
    assert names | {name.split()[0] for name in names} >= protocol_rules._ONLY_READING
