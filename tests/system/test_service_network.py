"""Service discovery as a user gets it: `manor setup`, `deploy`, `run` and `setup --encrypt` on three fresh machines.

The machines and their bridge live in a network namespace of the test, which also plays the host outside the cluster.
"""

import contextlib
import http.client
import json
import os
import re
import shlex
import shutil
import socket
import subprocess
import time
from pathlib import Path

import pytest

from manor.config.ports import CANTAL_PORT, VERWALTER_PORT
from manor.deploy.packaging.deb import build_package
from manor.host.kernel import namespaces, netlink
from tests.cli.demo.machines import machines
from tests.cli.demo.snapshot import installed_tree
from tests.lithos.machine import BIN
from tests.waiting import wait_until

pytestmark = [pytest.mark.system, pytest.mark.slow]

SANDBOX = "image-dir: /var/lib/lithos/containers/shop\nallow-users: [1000]\nallow-groups: [0]\nnetwork: routed\n"
SANDBOX += "allow-published-ports: [80, 443, 8080]\n"
ROLES = """
schema: 1
roles:
  shop:
    daemons:
      web: {instances: 2, domains: ["shop.test:80"], publish: ["8080:80"], placement: {require: ["!host=node1"]}}
      peer: {instances: {per-node: 1}, networks: [back]}
    commands: {get: {}}
"""
WEB = """
executable: /bin/busybox
arguments: [httpd, -f, -h, /www]
readiness: {tcp: 80}
"""
PEER = """
executable: /bin/busybox
arguments: [httpd, -f, -p, "81", -h, /bin]
networks: [back]
"""
GET = """
kind: Command
executable: /bin/busybox
arguments: [sh, -c, 'echo to stderr >&2; /bin/busybox wget -qO- "$0" || exit 7']
"""
LITHOS_LOG = "cat /var/log/lithos/master.log"
# Runs on a node: requests without pause until stdin is closed, then prints how often it saw each result.
CLIENT = """
import collections, json, select, sys, urllib.request
seen = collections.Counter()
while not select.select([0], [], [], 0.02)[0]:
    try:
        seen[urllib.request.urlopen(sys.argv[1], timeout=60).read().decode()] += 1
    except OSError as error:
        seen[str(error)] += 1
print(json.dumps(seen))
"""


class User:
    def __init__(self, cluster, directory, package):
        self.cluster, self.directory, self.package = cluster, directory, package

    def write(self, files):
        for name, text in files.items():
            (self.directory / name).parent.mkdir(parents=True, exist_ok=True)
            (self.directory / name).write_text(text)

    def manor(self, *words, status=0):
        settings = {"XDG_CONFIG_HOME": str(self.directory), "MANOR_SSH_COMMAND": shlex.join(self.cluster.ssh)}
        done = subprocess.run(
            [BIN / "manor", *words],
            cwd=self.directory,
            env=os.environ | settings,
            input="",
            capture_output=True,
            text=True,
        )
        print(time.strftime("%X"), words, done.stdout[-2000:], done.stderr[-2000:])
        assert status in (None, done.returncode)
        return done

    def setup(self, *words, status=0):
        return self.manor("setup", "--package", self.package, *words, status=status)

    def deploy(self, version):
        image = f"shop.{version}"
        files = {"config/web.yaml": WEB, "config/get.yaml": GET, "www/index.html": version, "etc/hosts": ""}
        files["config/peer.yaml"] = PEER
        self.write({f"{image}/{name}": text for name, text in files.items()})
        for name in ("bin", "dev", "proc", "sys"):
            (self.directory / image / name).mkdir()
        shutil.copy("/bin/busybox", self.directory / image / "bin")
        self.write({"manor.yaml": f"roles: {{shop: {{image: ./{image}}}}}\n"})
        self.manor("deploy", "--version", version)

    def service_map(self, node="node1"):
        return json.loads(self.cluster.file(node, "/var/lib/verwalter/services.json").read_text())

    @property
    def url(self):
        return "http://10.213.{}.{}/".format(*divmod(self.service_map()["services"]["shop/web"]["number"], 256))

    def fetch(self):
        """From node1, which runs no instance."""
        code = f"import urllib.request as r; print(r.urlopen({self.url!r}, timeout=5).read().decode(), end='')"
        return self.cluster.run("node1", "sh", "-c", 'python3 -c "$0" 2>&1 | tail -n 1', code)

    def crosses_overlay(self):
        """Whether node1's `peer` downloads a file of many packets from node2's, on an undeclared port."""
        backend = self.service_map()["services"]["shop/peer"]["backends"].get("node2", {})
        instances = json.loads(self.cluster.file("node1", "/run/lithos/status.json").read_text())["instances"]
        pids = [one["pid"] for one in instances if "/peer-" in one["name"] and one["state"] == "ready"]
        if not pids or not (addresses := backend.get("ready_addresses")):
            return False
        code = (
            f"import urllib.request as r; print(len(r.urlopen('http://{addresses[0]}:81/busybox', timeout=20).read()))"
        )
        size = self.cluster.run("node1", "sh", "-c", 'nsenter -n -t "$0" python3 -c "$1" || :', str(pids[0]), code)
        return size.strip() == str(os.path.getsize("/bin/busybox"))

    def browse(self, node, port=80):
        """Through the ingress, from outside."""
        connection = http.client.HTTPConnection(self.cluster.address(node), port, timeout=60)
        with contextlib.closing(connection), contextlib.suppress(OSError):
            connection.request("GET", "/", headers={"Host": "shop.test"})
            return connection.getresponse().read().decode()

    def describe(self):
        script = (
            "cat /var/lib/verwalter/services.json; journalctl -n 25 -u verwalter -u manor-ingress; wg; lithos_ps; :"
        )
        return "\n".join([self.fetch(), *(self.cluster.run(node, "sh", "-c", script) for node in ("node1", "node2"))])

    def open_ports(self, node):
        """Of all TCP ports on which the node listens or forwards, those that accept a connection from outside."""
        ports = {int(line.split()[3].rpartition(":")[2]) for line in self.cluster.run(node, "ss", "-Hltn").splitlines()}
        found = set()
        for port in {80, *ports, *self.service_map()["services"]["shop/web"]["ports"].values()}:
            with socket.socket() as probe:
                if probe.connect_ex((self.cluster.address(node), port)) == 0:
                    found.add(port)
        return found


@pytest.mark.timeout(900)
def test_services_across_real_nodes(tmp_path):
    package = build_package()
    base = installed_tree()

    def story():
        netlink.set_up("lo")
        with machines(3, base=base) as cluster:
            user = User(cluster, tmp_path, package)
            for step in (deploy_and_resolve, publish, update_under_load, stay_closed, encrypt, lose_a_node):
                step(user)
                print(time.strftime("%X"), step.__name__, "done")

    network = namespaces.new_network_namespace()
    try:
        namespaces.in_network_namespace(network, story)
    finally:
        os.close(network)


def install_wireguard(cluster, node):
    """The nodes have no package mirror, and the kernel may lack WireGuard."""
    for path in ("/usr/bin/wg", "/usr/bin/wg-quick", "/usr/bin/wireguard-go", "/lib/systemd/system/wg-quick@.service"):
        shutil.copy(path, cluster.file(node, path))
    cluster.run(node, "sh", "-c", "mkdir -p /dev/net; [ -e /dev/net/tun ] || mknod /dev/net/tun c 10 200")


def admit_only(cluster, *sources):
    """Imitate a security group: between the nodes, pass only the ports that the manual lists for these sources."""
    page = (Path(__file__).parents[2] / "docs/serve/networks.md").read_text()
    rows = re.findall(r"(?m)^\| ([\d-]+) \| (TCP|UDP|TCP, UDP) \| (.*?) \|", page)
    rules = [
        "type filter hook prerouting priority -150",
        "ct direction reply accept",
        *(
            f"meta l4proto {{ {kinds.lower()} }} th dport {ports} accept"
            for ports, kinds, who in rows
            if who in sources
        ),
        f"iifname eth0 ip saddr {{ {', '.join(map(cluster.address, cluster.names))} }} drop",
    ]
    table = "table ip cloud"
    for node in cluster.names:
        cluster.run(node, "nft", f"add {table}; delete {table}; {table} {{ chain edge {{ {'; '.join(rules)}; }}; }}")


def deploy_and_resolve(user):
    admit_only(user.cluster, "nodes")
    user.write({"etc/lithos/sandboxes/shop.yaml": SANDBOX, "etc/verwalter/scheduler/v1/roles.yaml": ROLES})
    user.write({"etc/lithos/master.yaml": "drain-delay: 15s\n"})  # enough for a very busy machine
    user.setup(*user.cluster.names, "--etc", "etc")
    user.deploy("v1")
    done = user.manor("run", "shop", "get", "http://web/")
    assert done.stdout == "v1" and "to stderr" in done.stderr
    assert "refused" in user.manor("run", "shop", "get", "http://web.shop:81/", status=7).stderr
    assert "shop/get | wget" in user.manor("logs", "shop", "--since", "1h", "--grep", "refused").stdout
    wait_until(lambda: user.fetch() == "v1")
    wait_until(user.crosses_overlay, user.describe)


def publish(user):
    places = [(node, port) for node in user.cluster.names for port in (80, 8080)]
    wait_until(lambda: all(user.browse(*place) == "v1" for place in places), user.describe)
    query = ("cantal", "query", "manor_ingress_requests_total")
    wait_until(lambda: "shop" in user.cluster.run("node1", *query), "request metrics")
    user.write({"manor.yaml": "roles: {blog: {image: ./shop.v1, release: blog.yaml}}"})
    user.write({"blog.yaml": 'role: {daemons: {web: {domains: ["shop.test:80"], publish: ["22:80"]}}}'})
    refusal = user.manor("deploy", status=1).stderr
    assert "domain shop.test is taken: shop/web" in refusal and "does not allow port 22" in refusal


def update_under_load(user):
    command = [*user.cluster.ssh, "node1", shlex.join(["python3", "-c", CLIENT, user.url])]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as client:
        user.deploy("v2")
        statuses = [user.cluster.file(node, "/run/lithos/status.json") for node in ("node2", "node3")]
        wait_until(
            lambda: not any("web-a" in file.read_text() for file in statuses),
            "the old instances to stop",
            tolerate=FileNotFoundError,
        )
        seen = json.loads(client.communicate()[0])
    print(seen)
    assert seen.keys() == {"v1", "v2"}


def stay_closed(user):
    assert user.open_ports("node2") == {22, 80, 443, 8080, CANTAL_PORT, VERWALTER_PORT}
    address = user.cluster.address("node2")
    for port, path in ((CANTAL_PORT, "/v1/peers"), (VERWALTER_PORT, "/v1/schedule")):
        with socket.create_connection((address, port)) as connection:
            connection.sendall(f"GET {path} HTTP/1.0\r\nHost: {address}:{port}\r\n\r\n".encode())
            assert connection.recv(100).split()[1] == b"401"


def encrypt(user):
    cluster, url = user.cluster, user.url
    for node in cluster.names:
        install_wireguard(cluster, node)
    admit_only(cluster, "nodes", "nodes, with WireGuard")
    assert "is in use" in user.setup("--encrypt-network", "10.215.0.0/16", status=1).stderr
    user.setup("--encrypt")
    admit_only(cluster, "nodes, with WireGuard")
    mesh = {f"node{number}": f"10.212.0.{number}" for number in (1, 2, 3)}

    def addresses(node):
        return {name: one.get("address") for name, one in user.service_map(node)["nodes"].items()}

    def received_in_wireguard():
        return int(cluster.run("node1", "cat", "/sys/class/net/manor0/statistics/rx_bytes"))

    wait_until(lambda: all(addresses(node) == mesh for node in mesh), lambda: str(user.service_map()))
    wait_until(lambda: user.fetch() == "v2")
    wait_until(lambda: " local 10.212.0.1 " in cluster.run("node1", "ip", "-d", "link"), user.describe)
    before = received_in_wireguard()
    wait_until(user.crosses_overlay, user.describe)
    assert received_in_wireguard() - before > os.path.getsize("/bin/busybox")
    assert user.url == url and user.open_ports("node2") == {22, 80, 443, 8080}
    assert "nothing had to be changed" in user.setup().stdout
    findings = user.manor("doctor", "--cluster", "default", status=None).stdout
    assert "node2" in findings and "firewall" not in findings


def lose_a_node(user):
    (address,) = user.service_map()["services"]["shop/peer"]["backends"]["node2"]["ready_addresses"]
    instances = json.loads(user.cluster.file("node2", "/run/lithos/status.json").read_text())["instances"]
    (pid,) = (one["pid"] for one in instances if "/peer-" in one["name"])

    def has_client():
        sockets = user.cluster.run("node2", "cat", f"/proc/{pid}/net/tcp", f"/proc/{pid}/net/tcp6")
        return re.search(r":0051 \S+ 01 ", sockets) is not None

    idle_client = f"import socket, time; held = socket.create_connection(({address!r}, 81)); time.sleep(999)"
    user.cluster.run("node3", "systemd-run", "python3", "-c", idle_client)
    wait_until(has_client)
    user.cluster.kill_node("node3")
    wait_until(lambda: not has_client(), "the end of the dead node's connection")
    ended = "Ended [1-9][0-9]* connections of dead nodes"  # rather than the server's own timeout
    wait_until(lambda: re.search(ended, user.cluster.run("node2", "sh", "-c", LITHOS_LOG)), "lithos to say so")
    user.manor("node", "remove", "node3")
    allowed = user.cluster.run("node1", "wg", "show", "manor0", "allowed-ips").split()[1::2]
    assert set(allowed) - {"(none)"} == {"10.212.0.2/32"}  # a peer without addresses announces the removal
    wait_until(lambda: all(user.fetch() == "v2" for _ in range(8)), user.describe)
