"""Connections wait during a pause, with real containers, nftables and relays on two nodes."""

import asyncio
import contextlib
import json
import os
import resource
import select
import selectors
import shutil
import signal
import socket
import struct
import time

import pytest

from manor.host.kernel import cgroups
from manor.host.kernel.process import boottime
from manor.host.lithos_files.state import RecordStore
from manor.lithos.master.bootstrap import read_master_config
from manor.lithos.network.draining import MUTE_AHEAD_S
from manor.lithos.network.pauses import Hold
from manor.lithos.network.relay import WAITING_MAX, Relay
from manor.lithos.network.relay_service import RelayService
from manor.lithos.network.routing import Routes
from manor.lithos.network.watcher import NetworkWatcher, idle_time
from manor.lithos.slots import changed
from manor.model.network.service_map import Pause
from tests.lithos.machine import BIN, PATIENCE_S
from tests.lithos.network.lan import CONFIGS, Container, Lan, load
from tests.system import releases
from tests.waiting import wait_until

pytestmark = pytest.mark.system

MEMBERS = {name: CONFIGS[name] | {"networks": ["net"]} for name in ("server", "idle", "gated")}
MEMBERS["stubborn"] = MEMBERS["server"] | {"stop-signal": "WINCH", "kill-timeout": 600}
SLOW_TO_STOP = {"pre-stop": [{"exec": ["/bin/busybox", "sleep", "600"]}], "pre-stop-timeout": 600}
MEMBERS["unhealthy"] = MEMBERS["server"] | SLOW_TO_STOP | {"readiness": MEMBERS["gated"]["readiness"]}
MEMBERS["deaf"] = MEMBERS["idle"] | SLOW_TO_STOP  # no check, and it opens no port
MEMBERS["checked"] = MEMBERS["idle"] | {"readiness": {"tcp": "81", "interval": 0.1, "deadline": 3600}}
REQUEST = b"POST / HTTP/1.1\r\n\r\n"
FAULTY_NFT = """#!/bin/sh
commands=$(cat)
case $commands in *"add element"*) [ ! -e "$0.fault" ] || . "$0.fault" ;; esac
echo "$commands" | {nft} "$@"
"""


class Shop:
    """`db` runs on one node, and has a client on each. The test can serve port 81 in its containers."""

    def __init__(self, lan, max_wait_s=120, listen=(80, 81), drain_delay=60, db="server", programs=BIN):
        self.lan = lan
        self.here = lan.node("a", MEMBERS, **{"drain-delay": drain_delay})
        self.there = lan.node("b", MEMBERS)
        lan.schedule["roles"]["shop"] = {
            "services": {"db": {"listen": listen, "networks": ["net"]}, "web": {"listen": [81], "networks": ["net"]}},
            "allowed_pauses": {"db": {"max_wait_s": max_wait_s, "clients": ["shop/web"]}, "web": {"max_wait_s": 120}},
        }
        lan.place(self.here, "shop", client="idle", db_1=db)
        lan.place(self.there, "shop", client="idle", web_1="idle")
        lan.place(self.there, "blog", client="idle")
        lan.publish(wait=False)
        for node in (self.here, self.there):
            node.call(node.machine.start, program=[programs / "lithos_tree"])
        self.old = self.here.container("shop/db_1.0")
        self.web = self.there.container("shop/web_1.0")
        self.local = self.here.container("shop/client.0")
        self.remote = self.there.container("shop/client.0")
        lan.publish()
        self.db = self.local.resolve("db")

    def place(self, node, **entries):
        self.lan.place(node, "shop", client="idle", **entries)
        self.lan.publish()
        node.machine.master.send_signal(signal.SIGHUP)

    def lead_until(self, condition):
        wait_until(lambda: self.lan.publish(confirm=True) or condition(), self.here.machine.describe)
        self.lan.publish(confirm=True)

    def rule_elements(self, name):
        with contextlib.suppress(FileNotFoundError):  # while the rules change
            applied = json.loads((self.here.machine.run_dir / "network/applied.json").read_bytes())
            return applied["ruleset"]["elements"][name]

    def has_stopped(self):
        return "shop/db_1.0" not in self.here.machine.states()

    def pause(self):
        self.place(self.here)
        self.lead_until(self.has_stopped)

    def resume(self):
        self.place(self.here, db_2="server")
        self.here.container("shop/db_2.0")
        self.lan.publish()

    def relays(self):
        """Return the limits of each relay on the service's node."""
        files = (self.here.machine.run_dir / "network").glob("relay-*.json")
        return {file.name: file.read_text() for file in files}

    def change_rules(self, **options):
        self.lan.schedule["roles"]["shop"]["services"]["cache"] = {"listen": [82]}
        self.lan.publish(**options)

    def connect(self, client, port=80, address=None):
        connection = self.lan.enter_context(client.socket())
        connection.connect((address or self.db, port))
        return connection

    def listen(self, container):
        listener = self.lan.enter_context(container.call(socket.create_server, ("", 81)))
        listener.settimeout(PATIENCE_S)
        return listener

    def accept(self, listener):
        connection = self.lan.enter_context(listener.accept()[0])
        connection.settimeout(PATIENCE_S)
        return connection


@pytest.fixture
def lan(guest):
    with Lan(guest) as lan:
        yield lan


def is_waiting(*connections):
    poll = select.poll()
    for connection in connections:
        poll.register(connection, select.POLLIN)
    return not poll.poll(300)


def response(connection):
    with connection, contextlib.suppress(ConnectionResetError):
        return connection.recv(200).decode().partition(" ")[0]
    return "reset"


def responses(connections):
    """Yield the responses as they arrive. The server takes one client at a time, and one may overtake another."""
    with selectors.DefaultSelector() as selector:
        for connection in connections:
            selector.register(connection, selectors.EVENT_READ)
        while selector.get_map():
            events = selector.select(PATIENCE_S)
            assert events, f"{len(selector.get_map())} connections have no response"
            for key, _ in events:
                selector.unregister(key.fileobj)
                yield response(key.fileobj)


@pytest.mark.parametrize("listen", [[80], []])
@pytest.mark.slow
def test_no_connection_fails_from_any_container_or_node(lan, listen):
    shop = Shop(lan, listen=listen)
    clients = (shop.local, shop.remote, shop.here, shop.there)
    with contextlib.ExitStack() as loads:
        results = [loads.enter_context(load(client, shop.db)) for client in clients]
        wait_until(lambda: all(results))
        shop.pause()
        assert shop.there.container("blog/client.0").fetch(shop.db) == "refused", "other projects stay out"
        shop.there.machine.kill()
        shop.there.call(shop.there.machine.start)
        shop.resume()
        wait_until(lambda: all("shop/db_2.0" in seen for seen in results))
    assert [set(seen) for seen in results] == [{"shop/db_1.0", "shop/db_2.0"}] * 4
    wait_until(lambda: not cgroups.processes(f"/{shop.there.machine.cgroup}/lithos-relay"), "the relay's exit")
    assert "nftables table" not in shop.here.machine.log()


def test_the_wait_ends_without_a_leader_and_without_the_services_node(lan):
    shop = Shop(lan, max_wait_s=4)
    shop.pause()
    began = time.monotonic()
    local, remote, ingress = (shop.connect(client) for client in (shop.local, shop.remote, shop.there))
    ingress.sendall(REQUEST)
    assert is_waiting(local, remote, ingress)
    lan.plug(shop.here, connected=False)
    shop.here.machine.kill()
    assert response(local) == response(remote) == "reset"
    assert ingress.recv(200).startswith(b"HTTP/1.1 503 ")
    assert time.monotonic() - began < 8
    wait_until(lambda: shop.remote.fetch(shop.db) == "refused")
    assert "pause" in lan.schedule["network"]["services"]["shop/db"]


def test_the_time_that_the_old_instance_takes_to_stop_does_not_count(lan):
    shop = Shop(lan, max_wait_s=2, drain_delay=1, db="stubborn")
    shop.place(shop.here)
    shop.lead_until(lambda: shop.rule_elements("closed"))
    held = [shop.connect(client) for client in (shop.local, shop.remote, shop.there)]
    assert not select.select(held, [], [], 3)[0]
    shop.place(shop.here, db_2="server")
    shop.here.container("shop/db_2.0")
    shop.lan.publish()
    assert list(responses(held)) == ["shop/db_2.0"] * 3


@pytest.mark.parametrize("listen", [[80], []], ids=["declared", "undeclared"])
@pytest.mark.parametrize("successor", ["unhealthy", "deaf"])
@pytest.mark.slow
def test_a_withdrawn_successor_that_never_served_gets_no_connection(lan, successor, listen):
    def hook_runs():
        records = RecordStore(shop.here.machine.run_dir / "containers").read_all()[0]
        return any(record.hooks.is_stopping for record in records)

    shop = Shop(lan, listen=listen, drain_delay=1)
    clients = (shop.local, shop.remote, shop.here, shop.there)
    shop.pause()
    shop.place(shop.here, db_bad=successor)
    shop.lead_until(lambda: getattr(shop.here.machine.instances().get("shop/db_bad.0"), "pid", None))
    held = [shop.connect(client) for client in clients]

    lan.place(shop.here, "shop", client="idle")
    lan.publish()  # the map changes before the supervisor reads the processes file
    held += [shop.connect(client) for client in clients]
    shop.here.machine.signal(signal.SIGHUP)
    shop.lead_until(hook_runs)
    held += [shop.connect(client) for client in clients]
    assert is_waiting(*held)
    shop.resume()
    assert list(responses(held)) == ["shop/db_2.0"] * len(held)


@pytest.mark.slow
def test_a_successor_that_accepts_nothing_fails_a_check_whose_source_port_is_translated(lan):
    """The kernel translates it if it still tracks a connection that the relay made from that port to the address."""

    def is_ready():
        return shop.here.machine.states()["shop/db_2.0"] == "ready"

    def queue_length():
        return struct.unpack_from("I", listener.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 28), 24)[0]

    def accept_until_ready():
        while queue_length():
            shop.accept(listener)
        return is_ready()

    shop = Shop(lan)
    shop.pause()
    chain = "type nat hook postrouting priority 0; tcp dport 81 snat to :2000-2999;"
    shop.here.run("nft", f"table ip clash {{ chain ports {{ {chain} }}; }}")
    shop.place(shop.here, db_2="checked")
    shop.lead_until(lambda: getattr(shop.here.machine.instances().get("shop/db_2.0"), "pid", None))
    listener = shop.listen(Container(shop.here.machine.record("shop/db_2.0")))
    wait_until(lambda: is_ready() or queue_length() >= 2, "the second check")
    assert not is_ready()
    assert 2000 <= shop.accept(listener).getpeername()[1] <= 2999
    wait_until(accept_until_ready, shop.here.machine.describe)


@pytest.mark.parametrize(
    "fault",
    ["nft fails", "killed before nft", "killed after nft", "cache lost", "cache lost in an upgrade"],
)
@pytest.mark.slow
def test_connections_keep_waiting_whatever_becomes_of_a_reconciliation(lan, fault, tmp_path, monkeypatch):
    nft = shutil.which("nft")
    (tmp_path / "nft").write_text(FAULTY_NFT.format(nft=nft))
    (tmp_path / "nft").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    is_upgrade = fault == "cache lost in an upgrade"
    shop = Shop(lan, programs=releases.check_out(releases.LAST) / ".venv/bin" if is_upgrade else BIN)
    machine, planted = shop.here.machine, tmp_path / "nft.fault"
    shop.pause()
    held = [shop.connect(client) for client in (shop.local, shop.here)]
    assert is_waiting(*held)
    relays = shop.relays()

    if fault == "nft fails":
        planted.write_text("exit 1")
        shop.change_rules(wait=False)
        wait_until(lambda: "cannot set up the service network" in machine.log(), machine.describe)
    elif fault.startswith("killed"):
        load_rules = f'echo "$commands" | {nft} "$@"' if fault == "killed after nft" else ":"
        planted.write_text(f"[ $PPID != {machine.master.pid} ] || {{ {load_rules}; kill -KILL $PPID; exit; }}")
        shop.change_rules(wait=False)
        machine.master.wait(PATIENCE_S)
    else:
        machine.kill()
        (machine.run_dir / "network/applied.json").unlink()
    planted.unlink(missing_ok=True)
    if machine.master.poll() is not None:
        shop.here.call(machine.start)
    lan.publish()

    held += [shop.connect(client) for client in (shop.local, shop.here)]
    assert is_waiting(*held)
    assert shop.relays().keys() == relays.keys()
    assert is_upgrade or shop.relays() == relays, "the pause ends when it would have"
    shop.resume()
    assert list(responses(held)) == ["shop/db_2.0"] * len(held)
    wait_until(lambda: not cgroups.processes(f"/{machine.cgroup}/lithos-relay"), "the relay's exit")


def test_every_running_relay_keeps_its_pauses_until_the_rules_have_changed(tmp_path):
    def limits():
        return {file.name: json.loads(file.read_text()) for file in tmp_path.iterdir()}

    service = RelayService(tmp_path, "127.0.0.1", "unused")
    holds = {"10.0.0.2": Hold(Pause(max_wait_s=30), 2.0)}
    with contextlib.ExitStack() as stack:
        listeners = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(3)]
        first, second, dead = sorted(listener.getsockname()[1] for listener in listeners)
        for port in (first, second, dead):
            (tmp_path / f"relay-{port}.json").write_text('{"10.0.0.1": [30, 1.0]}')
        max(listeners, key=socket.socket.getsockname).close()
        running = (f"relay-{first}.json", f"relay-{second}.json")

        assert [service.prepare(port, holds) for port in (None, second, dead)] == [first, second, first]
        assert [limits()[name] for name in running] == [{"10.0.0.1": [30, 1.0], "10.0.0.2": [30, 2.0]}] * 2
        service.retire_others(second, holds)
        assert limits() == {name: {"10.0.0.2": [30, 2.0]} for name in running}
        service.retire_others(None, {})
        assert limits() == {}


def test_a_connection_keeps_waiting_when_a_rollback_renews_the_pause(tmp_path):
    async def wait_through_renewal(client, server):
        def end_pause_in(seconds):
            limits.write_text(json.dumps({"127.0.0.1": (60, boottime() + seconds)}))

        limits = tmp_path / "limits.json"
        end_pause_in(1)
        waiting = asyncio.create_task(Relay(server, limits)._wait_for_server(client, server.getsockname()))
        await asyncio.sleep(0)
        end_pause_in(60)
        await asyncio.sleep(1.2)
        server.listen()
        return await waiting

    with (
        socket.create_server(("127.0.0.1", 0)) as relay,
        socket.create_connection(relay.getsockname()) as client,
        socket.socket() as server,
    ):
        server.bind(("127.0.0.1", 0))
        connection = asyncio.run(wait_through_renewal(client, server))
        with connection:
            assert connection.getpeername() == server.getsockname()


@pytest.mark.slow
def test_only_so_many_wait_and_all_of_those_are_served(lan):
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    lan.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limits[1], limits[1]))
    shop = Shop(lan)
    shop.pause()
    waiting = [shop.connect(shop.remote) for _ in range(WAITING_MAX)]
    assert shop.remote.fetch(shop.db) == "Connection reset by peer"
    assert is_waiting(*waiting)
    shop.resume()
    assert list(responses(waiting)) == ["shop/db_2.0"] * WAITING_MAX


def test_requests_finish_and_keep_alive_connections_are_left_to_the_server(lan):
    shop = Shop(lan, drain_delay=6)
    listener = shop.listen(shop.old)
    pooled = shop.connect(shop.local, 81)
    pooled.sendall(REQUEST)
    served = shop.accept(listener)
    assert is_waiting(pooled)
    served.sendall(served.recv(100))
    assert pooled.recv(100) == REQUEST

    shop.place(shop.here)
    wait_until(lambda: shop.here.machine.states()["shop/db_1.0"] == "stopping")
    assert is_waiting(pooled)
    slow = shop.connect(shop.remote, 81)  # the idle connection keeps nobody waiting
    slow.sendall(REQUEST)
    in_progress = shop.accept(listener)
    assert in_progress.recv(100) == REQUEST

    wait_until(lambda: shop.rule_elements("closed"), shop.here.machine.describe)
    assert is_waiting(pooled, slow)
    served.sendall(b"the rest of its response")
    assert pooled.recv(100) == b"the rest of its response"
    held = shop.connect(shop.local)
    assert is_waiting(held, slow)
    assert not shop.has_stopped()
    in_progress.sendall(b"done")
    in_progress.close()
    assert (slow.recv(100), slow.recv(100)) == (b"done", b"")
    shop.lead_until(shop.has_stopped)
    shop.resume()
    assert response(held) == "shop/db_2.0"


def test_a_server_that_does_not_stop_gets_no_request_just_before_it_is_killed(lan):
    shop = Shop(lan, drain_delay=1, db="stubborn")
    listener = shop.listen(shop.old)
    pairs = [(shop.connect(client, 81), shop.accept(listener)) for client in (shop.local, shop.remote, shop.here)]
    shop.place(shop.here)
    records = RecordStore(shop.here.machine.run_dir / "containers")
    (record,) = wait_until(lambda: [one for one in records.read_all()[0] if one.term_sent_at])
    for client, connection in pairs:
        client.sendall(REQUEST)
        assert connection.recv(100) == REQUEST

    async def route_until_muted():
        """Start in the supervisor's place, so that nothing kills the server on time."""
        records.write(changed(record, kill_at=boottime() + MUTE_AHEAD_S + 1))
        watcher = NetworkWatcher(*read_master_config(shop.here.machine.config))
        running = asyncio.create_task(watcher.run(asyncio.to_thread, lambda: None))
        await asyncio.to_thread(wait_until, lambda: shop.rule_elements("muted"))
        running.cancel()

    shop.here.machine.kill()
    shop.here.call(asyncio.run, route_until_muted())
    window_update = bytes.fromhex("000004 08 00 00000001 00010000")
    ping = bytes.fromhex("000008 06 01 00000000") + bytes(8)
    for client, connection in pairs:
        for frames in (window_update, ping + window_update * 2):
            client.sendall(frames)
            assert connection.recv(100) == frames
        client.sendall(REQUEST)
        connection.sendall(b"the rest of its response")
        assert client.recv(100) == b"the rest of its response"
        assert is_waiting(connection)

    shop.here.call(shop.here.machine.start)
    shop.lead_until(lambda: shop.has_stopped() and shop.rule_elements("muted") == {})


@pytest.mark.parametrize(
    ("mute_at", "poll", "expected"),
    [(100.25, True, 0.25), (130.0, False, 30.0), (130.0, True, 0.5), (99.0, False, 0.0), (None, False, None)],
)
def test_the_watcher_sleeps_no_longer_than_until_a_server_must_be_muted(mute_at, poll, expected):
    assert idle_time(Routes(None, [], [], next_mute_at=mute_at), 100.0, poll=poll) == expected


@pytest.mark.slow
def test_services_that_pause_together_do_not_wait_for_each_other(lan):
    shop = Shop(lan)
    web_address = shop.local.resolve("web")
    listener = shop.listen(shop.web)
    shop.connect(shop.remote, 81, web_address).sendall(REQUEST)
    in_progress = shop.accept(listener)
    shop.place(shop.there)
    shop.place(shop.here)
    until = time.monotonic() + 1
    shop.lead_until(lambda: time.monotonic() > until)
    assert shop.web.fetch(shop.db) == "shop/db_1.0", "a draining client still has its database"
    in_progress.close()
    shop.lead_until(shop.has_stopped)

    shop.place(shop.there, web_2="gated")
    shop.lead_until(lambda: getattr(shop.there.machine.instances().get("shop/web_2.0"), "pid", None))
    starting = Container(shop.there.machine.record("shop/web_2.0"))
    assert starting.fetch(shop.db) == "refused"
    listener = shop.listen(starting)
    shop.connect(starting, 81, web_address)  # a health check that calls its own service
    shop.accept(listener)

    abandoned, patient = (shop.connect(shop.remote, 81, web_address) for _ in range(2))
    abandoned.sendall(REQUEST)
    abandoned.close()
    patient.sendall(b"all of it")
    patient.shutdown(socket.SHUT_WR)
    assert is_waiting(listener), "it listens, but is not ready"
    (shop.there.machine.images / "first/data/up").touch()
    delivered = shop.accept(listener)
    assert (delivered.recv(100), delivered.recv(100)) == (b"all of it", b"")
    assert is_waiting(listener)
