"""What a leader needs in a cluster of 1,000 nodes, each at the smallest size that shows it."""

import asyncio
import contextlib
import gzip
import http.client
import json
import resource
import socket
import time
from dataclasses import replace
from types import SimpleNamespace

import msgspec
import pytest

from manor.cli.nodes import setup
from manor.http.client import Client, ClientError
from manor.http.errors import HttpProblem
from manor.http.formats import Format
from manor.http.message import Request
from manor.http.trust.keys import generate_key
from manor.http.trust.requests import sign_as_this_machine
from manor.image_delivery.releases import Releases
from manor.model.limits import NODES_MAX
from manor.model.reports import NodeReport
from manor.model.schedule import decode
from manor.verwalter.api.actions import ActionHandlers
from manor.verwalter.api.queries import QueryHandlers
from manor.verwalter.election.membership import ListedPeer
from manor.verwalter.election.network import Network, open_port
from manor.verwalter.event_loop import BATCH, new_event_loop
from manor.verwalter.images.routes import DeliveryApi
from manor.verwalter.render.node_report import Reporter
from tests.verwalter.cluster import ALONE, running_cluster
from tests.verwalter.scheduler.test_rounds import Scheduler, leader, rounds_of


def request(body=b"", **query):
    return Request("GET", "/", Format.JSON, {}, query, {"Accept-Encoding": "gzip, deflate"}, body, "", None)


def leader_of(nodes, directory):
    """A leader's rounds, and a function that sends it the report of follower `number`."""
    node = leader().node
    node.learn(ListedPeer(f"{n:032x}", f"node{n}", f"node{n}", None, "alive") for n in range(1, nodes))
    rounds = rounds_of(node, Scheduler({}), directory)
    handlers = ActionHandlers(node, rounds, None, None, None)

    def report(number, **fields):
        document = {"id": f"{number:032x}", "hostname": f"node{number}", "at": 0, **fields}
        return handlers.node_report(request(json.dumps(document).encode()))

    return rounds, report


def test_replies_to_a_broadcast_do_not_overflow_a_default_socket_buffer():
    async def main():
        received, network = asyncio.Queue(), Network(None, 0, None)
        network.node = SimpleNamespace(receive=lambda data, _: received.put_nowait(data))
        with contextlib.closing(await open_port(network, "127.0.0.1", 0)) as transport:
            transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 106_496)
            network._port = transport.get_extra_info("sockname")[1]  # each packet comes back at once
            for _ in range(NODES_MAX):
                network.send("127.0.0.1", bytes(270))
            return [await received.get() for _ in range(NODES_MAX)]

    assert asyncio.run(asyncio.wait_for(main(), 30)) == [bytes(270)] * NODES_MAX


def test_timers_run_between_batches_of_sockets_and_no_socket_starves():
    served, served_before_timer = [], []
    with contextlib.closing(new_event_loop()) as loop, contextlib.ExitStack() as sockets:
        for number in range(5 * BATCH):
            ours, theirs = map(sockets.enter_context, socket.socketpair())
            theirs.send(b"never read")
            loop.add_reader(ours, served.append, number)
        loop.call_later(0, lambda: served_before_timer.extend(served))
        for _ in range(4):
            loop.stop()
            loop.run_forever()  # one iteration
    assert (len(served_before_timer), len(set(served))) == (2 * BATCH, 5 * BATCH)


def test_all_followers_get_one_encoding_of_a_schedule():
    node = leader().node
    queries, envelope = QueryHandlers(node, None, None, None), node.transport.owned

    async def main():
        return await asyncio.gather(*(queries.download(request(hash=envelope.hash)) for _ in range(100)))

    first, *others = asyncio.run(main())
    assert all(one.body is first.body for one in others)
    assert decode(gzip.decompress(first.body), source="leader", bytes_max=2**20) == envelope


def test_acknowledgements_of_a_schedule_wait_for_each_other_but_other_changes_do_not(tmp_path):
    rounds, report = leader_of(NODES_MAX, tmp_path)
    report(1, schedule="old")
    rounds.begin(())
    began = time.monotonic()
    report(1, schedule="new")
    assert rounds.leadership.times.reasons["report"] > began + 1
    report(1, schedule="newer", errors={"disk": "full"})
    assert rounds.leadership.times.reasons["report"] < time.monotonic() + 0.1


def test_a_node_that_was_dead_has_nothing_ready_until_it_reports_again(tmp_path, monkeypatch):
    rounds, report = leader_of(3, tmp_path)
    rounds.begin(())
    instances = {"site/db-a.0": {"state": "ready", "since": 1}, "site/job-a.0": {"state": "completed", "since": 1}}

    def states_after(verdict):
        monkeypatch.setattr(type(rounds.node.membership), "state", lambda *_: verdict)
        rounds._check_nodes()
        return [instance.state for instance in rounds.reports.latest[f"{1:032x}"].instances.values()]

    report(1, instances=instances)
    assert states_after("unmanaged") == ["ready", "completed"]
    assert states_after("dead") == ["starting", "completed"]
    assert states_after("unmanaged") == ["starting", "completed"]  # after a boot, cantal is up first
    report(1, instances=instances)
    assert states_after("alive") == ["ready", "completed"]


def test_the_first_schedule_waits_for_reports_even_if_the_leader_was_too_busy_to_read_heartbeats(tmp_path):
    rounds = rounds_of(leader(nodes=3).node, Scheduler({}), tmp_path)
    rounds.begin(())  # by the real clock, the simulated followers were last heard long ago
    assert rounds._due_at(rounds.leadership) == rounds.leadership.first_at


def test_followers_share_a_listing_of_releases_until_one_is_added(tmp_path, monkeypatch):
    monkeypatch.setattr("manor.verwalter.images.routes.LISTING_CACHED_S", 3600)
    api = DeliveryApi(
        leader().node,
        None,
        SimpleNamespace(keys=None),
        SimpleNamespace(releases=Releases(tmp_path), read_releases=lambda: asyncio.sleep(0)),
        None,
    )
    assert api._list_releases(request()).body is api._list_releases(request()).body
    asyncio.run(api._put_release(replace(request(b"{}"), parameters={"role": "site", "version": "v1"})))
    assert json.loads(api._list_releases(request()).body) == {"site": ["v1"]}


def test_an_image_that_arrives_while_the_others_are_listed_is_reported_without_a_pause(monkeypatch):
    monkeypatch.setattr("manor.verwalter.render.node_report.LOOK_EVERY_S", 3600)
    reporter = Reporter(None, None, None, None, image_id=None, incoming=None, wake_round=None)
    reporter._deployer = SimpleNamespace(stop_removed_commands=lambda _: None)
    reporter._reports = SimpleNamespace(put=lambda *_: False)
    reporter._report = lambda: NodeReport(id="1", hostname="a", version="1", at=1)
    reporter._check_master = lambda: None
    reporter._tell_leader = lambda *_: asyncio.sleep(0, True)
    monkeypatch.setattr(Reporter, "_between_s", 3600)

    async def arrive_during_a_listing():
        loop, listings = asyncio.get_running_loop(), asyncio.Queue()

        def list_images():
            loop.call_soon_threadsafe(reporter.look_at_images_soon)
            loop.call_soon_threadsafe(listings.put_nowait, None)

        reporter._look_at_images = list_images
        reporter.look_at_images_soon()
        reporting = asyncio.create_task(reporter._keep_reporting(None))
        async with asyncio.timeout(30):
            await listings.get()
            await listings.get()
        reporting.cancel()

    asyncio.run(arrive_during_a_listing())


def test_only_a_first_start_makes_the_reporter_look_for_new_volumes():
    reporter = Reporter(None, None, None, None, image_id=None, incoming=None, wake_round=None)

    def looks_after(**pids):
        reporter._images_at = 1.0
        instances = [SimpleNamespace(name=name, pid=pid, exit_status=None) for name, pid in pids.items()]
        reporter._notice_first_starts(SimpleNamespace(instances=instances))
        return reporter._images_at < 0

    steps = [{"db": None}, {"db": 7}, {"db": None}, {"db": 8}, {"db": 8, "web": 9}]
    assert [looks_after(**pids) for pids in steps] == [False, True, False, False, True]


def test_a_follower_waits_longer_for_the_leader_of_more_nodes_but_not_for_a_replaced_one(monkeypatch):
    monkeypatch.setattr("manor.verwalter.render.node_report.SEND_WITHIN_S", 0.001)
    node = SimpleNamespace(election=SimpleNamespace(leader="old"), transport=SimpleNamespace(nodes=10**9))

    @contextlib.asynccontextmanager
    async def hang(*_, **__):
        await asyncio.sleep(0.05)
        node.election.leader = "new"
        yield await asyncio.Future()

    reporter = Reporter(node, None, None, SimpleNamespace(request=hang), image_id=None, incoming=None, wake_round=None)
    assert not asyncio.run(asyncio.wait_for(reporter._send_while_leader("old", "", b""), 30))
    assert node.election.leader == "new"


def test_brief_nodes_keep_their_instance_counts(tmp_path):
    rounds, report = leader_of(2, tmp_path)
    report(1, instances={"site/web-a.0": {"state": "ready", "since": 0}}, sandboxes={"site": {}})
    queries = QueryHandlers(rounds.node, rounds, None, None)
    brief, full = queries.nodes(request(brief="1"))["node1"], queries.nodes(request())["node1"]
    assert (brief.instances, brief.report.sandboxes, list(full.report.sandboxes)) == (1, {}, ["site"])


def test_a_node_past_the_limit_is_refused_but_never_one_that_has_roles(tmp_path):
    assert "nodes" not in leader_of(NODES_MAX, tmp_path)[0].node.errors
    rounds, report = leader_of(NODES_MAX + 1, tmp_path)
    assert "at most 1,000 nodes" in rounds.node.errors["nodes"]
    transport, placed = rounds.node.transport, {f"node{n}": {"roles": {"site": {}}} for n in range(3, NODES_MAX + 1)}
    transport.last_known = msgspec.structs.replace(transport.last_known, data={"nodes": placed})
    assert report(1).ok
    with pytest.raises(HttpProblem, match="at most 1,000 nodes"):
        report(2)
    assert report(3).ok and report(1).ok and len(rounds.reports.latest) == 2


def test_setup_refuses_too_many_nodes_before_it_connects(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv("MANOR_SSH_COMMAND", "false")
    assert setup.main([f"node{number}.invalid" for number in range(NODES_MAX + 1)]) != 0
    assert "1,001 nodes; a cluster has at most 1,000" in capsys.readouterr().err


@pytest.mark.system
@pytest.mark.slow
def test_a_daemon_keeps_a_connection_for_every_node_and_does_not_audit_refused_reports(tmp_path):
    (tmp_path / "cluster.key").touch(0o600)
    (tmp_path / "cluster.key").write_text(generate_key())
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.ExitStack() as stack:
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, (soft, hard))
        resource.setrlimit(resource.RLIMIT_NOFILE, (1024, hard))  # as under systemd
        cluster = stack.enter_context(running_cluster(tmp_path, "alpha", settings=ALONE))
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
        address = f"{cluster.address[cluster.wait_leader()]}:{cluster.port}"
        for number in range(1100):
            connection = http.client.HTTPConnection(
                address, timeout=60, source_address=(f"127.0.2.{number % 99 + 1}", 0)
            )
            stack.callback(connection.close)
            connection.request("GET", "/v1/health")
            with connection.getresponse() as response:
                assert response.status == 200
        signer = sign_as_this_machine(tmp_path / "cluster.key", node_id=cluster.id("alpha"))
        for client in (Client(address, None, signer), Client(address)):
            with pytest.raises(ClientError):
                client.send("POST", "/v1/node_report", {})
        assert [entry["who"] for entry in cluster.ask("alpha", "audit")[1]] == ["anonymous"]
