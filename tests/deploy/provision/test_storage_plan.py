"""`manor storage enable` never replaces storage that may have data, nor two copies at once."""

import pytest
from msgspec.structs import replace

from manor.deploy.provision.errors import SetupFailed
from manor.deploy.provision.storage_plan import (
    Wishes,
    obsolete_nodes,
    plan_storage,
    require_one_release,
    risks,
    unmet_requirements,
)
from manor.host.ceph.config import Disk
from manor.host.ceph.protocol import NodeFacts
from manor.model.volumes.replication import PoolHealth

SDB = {"": Disk(device="/dev/sdb")}
BLANK = NodeFacts(memory=8 << 30, ceph_release=16)


def plan(facts, members=None, disks=SDB, **wishes):
    addresses = {name: f"192.0.2.{ord(name)}" for name in members or facts}
    return plan_storage(Wishes(disks=disks, **wishes), addresses, facts)


def installed(config):
    servers = config.servers.items()
    return {name: replace(BLANK, config=config.for_node(name), server_id=server.id) for name, server in servers}


@pytest.fixture
def built():
    config = plan(dict.fromkeys("abc", BLANK)).config
    return replace(config, servers={name: replace(server, is_built=True) for name, server in config.servers.items()})


def test_a_new_member_becomes_a_client_without_the_administrators_keys(built):
    planned = plan(installed(built) | {"d": BLANK}, disks={})
    assert (planned.fresh, planned.given_up, planned.config.servers) == ([], None, built.servers)
    client = planned.config.for_node("d")
    assert (client.key, client.admin_key, client.monitor_key) == (built.key, "", "")
    assert sorted(client.clients) == list("abcd")


@pytest.mark.parametrize("successor", ["c", "d"])
def test_one_node_is_rebuilt_also_after_an_interruption(built, successor):
    facts = {name: installed(built)[name] for name in "ab"} | {successor: BLANK}
    planned = plan(facts)
    assert (planned.fresh, planned.given_up, planned.config.fsid) == ([successor], "c", built.fsid)
    assert planned.config.servers[successor].id != built.servers["c"].id
    facts["a"] = installed(planned.config)["a"]
    assert plan(facts).config.servers == planned.config.servers
    with pytest.raises(SetupFailed, match="fewer than two would be left"):
        plan(facts, rebuild="b")


def test_a_repeated_command_checks_again_before_it_deletes_a_running_copy(built):
    facts = installed(built) | {"d": BLANK}
    facts["a"] = installed(plan(facts, nodes="abd").config)["a"]
    again = plan(facts, nodes="abd")
    assert again.given_up == "c"
    assert again.risk(PoolHealth(down=["d"])) is None
    assert again.risk(PoolHealth(down=["b", "d"])) == "the copy on b is missing"


def test_a_failed_first_attempt_goes_on_or_starts_over():
    first = plan(dict.fromkeys("abc", BLANK)).config
    assert plan(installed(first)).config.servers == first.servers
    again = plan(installed(first), disks={"": Disk(device="/dev/sdc")})
    assert again.fresh == list("abc") and again.config.fsid != first.fsid


@pytest.mark.parametrize("nodes", ["", "abd"])
def test_a_node_that_returns_with_an_abandoned_cluster_counts_as_blank(built, nodes):
    abandoned = replace(built, fsid="old", serial=built.serial + 9).for_node("d")
    returned = replace(BLANK, config=abandoned, server_id="old", is_agent_enabled=False, are_ports_free=False)
    facts = installed(built) | {"d": returned}
    planned = plan(facts, nodes=nodes)
    assert obsolete_nodes(facts) == ["d"]
    assert (planned.config.fsid, planned.given_up) == (built.fsid, "c" if nodes else None)
    assert list(unmet_requirements(planned, facts)) == []


def test_returning_nodes_keep_the_only_cluster(built):
    returned = {name: replace(node, is_agent_enabled=False) for name, node in installed(built).items()}
    for third in (BLANK, installed(built)["c"]):
        assert obsolete_nodes(returned | {"c": third}) == []
        assert plan(returned | {"c": third}).config.servers["a"] == built.servers["a"]


def test_refusals(built):
    for message, facts, members in [
        ("needs 3 nodes", dict.fromkeys("ab", BLANK), None),
        ("--node a --node b --node c", dict.fromkeys("abcd", BLANK), None),
        ("d is unreachable", dict.fromkeys("abc", BLANK), "abcd"),
        ("data of an earlier Ceph cluster", dict.fromkeys("abc", replace(BLANK, server_id="1")), None),
        ("fewer than two would be left", installed(built) | dict.fromkeys("ab", BLANK), None),
        ("different Ceph clusters", installed(built) | {"c": installed(replace(built, fsid="2"))["c"]}, None),
    ]:
        with pytest.raises(SetupFailed, match=message):
            plan(facts, members)
    with pytest.raises(SetupFailed, match="16 on a, 16 on b, 18 on c"):
        require_one_release(built, installed(built) | {"c": replace(BLANK, ceph_release=18)})


@pytest.mark.parametrize(
    ("fact", "small_caches", "message"),
    [
        ({"memory": 3900 << 20}, False, "add --small-caches"),
        ({"memory": 2 << 30}, True, "needs 4 GB even with"),
        ({"round_trip_ms": 25}, False, "25 ms away"),
        ({"has_kernel_client": False}, False, "no `rbd` module"),
        ({"has_address": False}, False, "behind NAT"),
        ({"are_ports_free": False}, False, "port 3300 is in use"),
    ],
)
def test_an_unfit_node_is_named(fact, small_caches, message):
    facts = dict.fromkeys("ab", BLANK) | {"c": replace(BLANK, **fact)}
    (unmet,) = unmet_requirements(plan(facts, small_caches=small_caches), facts)
    assert unmet.startswith("c") and message in unmet


def test_only_departures_from_cephs_guidance_are_risks():
    facts = dict.fromkeys("abc", BLANK)
    assert list(risks(plan(facts), facts)) == []
    file, caches = risks(plan(facts, disks={"": Disk(file_size=1 << 35)}, small_caches=True), facts)
    assert "against a file" in file and "small caches" in caches
