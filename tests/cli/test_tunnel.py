"""The local port of `manor pages`. Each node is an HTTP server on loopback, and its login is that server's port."""

import contextlib
import io
import json
import shlex
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urlsplit

import pytest

from manor.cli.services import logs, port_relay
from manor.cli.services.tunnel import tunnel
from manor.config.errors import ManorError
from manor.deploy.provision.clusters import Cluster, ClusterFile, Host
from manor.http.client import Client
from manor.http.cookie_filter import CookieFilter

SSH = f"""
import runpy, socket, sys, threading
relay = runpy.run_path({port_relay.__file__!r})
node = socket.create_connection(("127.0.0.1", int(sys.argv[-1])))
threading.Thread(target=relay["_send_input"], args=[node], daemon=True).start()
relay["copy"](node.fileno(), 1)
"""


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.credentials.add(self.headers["Authorization"])
        if self.server.is_silent:
            return
        document = {"node": self.server.server_port, "cookie": self.headers["Cookie"]}
        if urlsplit(self.path).path == "/v1/nodes":
            document = {"node1": {}}
        elif self.path.startswith("/v1/logs/"):
            line = {"at": 1, "instance": "shop/web.0", "text": str(self.server.server_port)}
            document = {"lines": [line], "next": "", "filtered": True}
        body = json.dumps(document).encode()
        self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))

    do_POST = do_GET


@pytest.fixture
def make_cluster(tmp_path):
    def make(name, size=1):
        nodes = [stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Handler)) for _ in range(size)]
        for node in nodes:
            node.credentials = set()
            node.is_silent = False
            threading.Thread(target=node.serve_forever, args=[0.02], daemon=True).start()
            stack.callback(node.shutdown)
        (tmp_path / name).mkdir()
        (tmp_path / name / "token").write_text(f"{name}.secret")
        hosts = tuple(Host(login=str(node.server_port), name="node", address="") for node in nodes)
        file = ClusterFile(hosts=hosts, ssh=shlex.join([sys.executable, "-ISc", SSH]))
        return Cluster(name, tmp_path / name, file), *nodes

    with contextlib.ExitStack() as stack:
        yield make


def test_tunnels_that_open_together_each_reach_their_own_cluster(make_cluster):
    clusters, nodes = zip(*map(make_cluster, "abc"), strict=True)
    all_open = threading.Barrier(3, timeout=60)

    def visit(cluster):
        with tunnel(cluster) as agent:
            all_open.wait()
            return agent.get("/")["node"]

    with ThreadPoolExecutor(3) as pool:
        assert list(pool.map(visit, clusters)) == [node.server_port for node in nodes]
    assert [node.credentials for node in nodes] == [{f"Bearer {name}.secret"} for name in "abc"]


def test_a_taken_port_is_refused_and_gets_no_token(make_cluster):
    cluster, _ = make_cluster("a")
    _, other = make_cluster("b")
    with pytest.raises(ManorError, match="choose another --port"), tunnel(cluster, other.server_port):
        pass
    assert other.credentials == set()


def test_connections_end_with_the_tunnel(make_cluster):
    with contextlib.ExitStack() as stack:
        with tunnel(make_cluster("a")[0]) as agent:
            browser = stack.enter_context(agent.keep_alive())
            browser.get("/")
        assert browser.connection.sock.recv(1) == b""


def test_only_cookies_of_this_cluster_reach_it(make_cluster):
    def received(cookies):
        return json.loads(browser.ask("GET", "/", headers={"Cookie": cookies}).body)["cookie"]

    with tunnel(make_cluster("a")[0]) as agent, Client(agent.url).keep_alive() as browser:
        name = f"manor-{urlsplit(agent.url).port}"
        assert received(f"manor-1=b.secret; {name}=a.secret; manor=c.secret") == f"{name}=a.secret"
        assert received(f"{name}=typed.secret") is None  # left by an earlier tunnel on this port
        browser.send("POST", "/v1/login", {"token": "typed.secret", "per_port": True})
        assert received(f"{name}=typed.secret") == f"{name}=typed.secret"


def test_bodies_and_websocket_frames_pass_unchanged():
    data = b"Cookie: a=b\r\n\r\n" * 10_000
    stream = b"PUT / HTTP/1.1\r\ncontent-length: %d\r\n\r\n%s" % (len(data), data)
    stream += b"GET / HTTP/1.1\r\ncookie: manor=other\r\nUpgrade: websocket\r\n\r\n" + data + b"\x81"
    forwarded = b"".join(CookieFilter(None).filter_requests(io.BytesIO(stream)))
    assert forwarded == stream.replace(b"cookie: manor=other\r\n", b"")


@pytest.mark.system
def test_a_tunnel_leaves_a_silent_node(make_cluster):
    cluster, *nodes = make_cluster("a", 2)
    with tunnel(cluster) as agent, agent.keep_alive() as browser:
        by_port = {node.server_port: node for node in nodes}
        by_port.pop(browser.get("/")["node"]).is_silent = True
        browser.connection.sock.settimeout(120)
        assert browser.connection.sock.recv(1) == b""
        assert [agent.get("/")["node"]] == list(by_port)


@pytest.mark.system
def test_following_logs_leaves_a_silent_node(make_cluster, monkeypatch):
    cluster, *nodes = make_cluster("a", 2)
    by_port = {str(node.server_port): node for node in nodes}

    def silence_sender(_printer, _node, line):
        by_port.pop(line.text).is_silent = True
        if not by_port:
            raise KeyboardInterrupt

    monkeypatch.setitem(Cluster.agent.__kwdefaults__, "answer_within_s", 10)
    monkeypatch.setattr("manor.cli.project.choose_cluster", lambda _: cluster)
    monkeypatch.setattr(logs._Printer, "write", silence_sender)
    assert logs.logs(["shop", "--follow"]) == 130
