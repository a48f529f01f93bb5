"""A LAN of network namespaces whose hosts run real lithos supervisors. Nothing touches the machine's own network.

Never use `network: routed` in a test outside such a namespace.
"""

import contextlib
import os
import shutil
import socket
import struct
import subprocess
import tempfile
import threading
import time
from pathlib import Path

import msgspec

from manor.host.kernel import namespaces, netlink
from manor.host.kernel.files import write_whole
from manor.verwalter.scheduler.services import service_map
from tests.lithos.machine import PATIENCE_S, SLEEPER, Machine, shell
from tests.verwalter.scheduler.inputs import input_of
from tests.waiting import wait_until

CONFIGS = {
    "server": {"executable": "/bin/guest", "arguments": ["listen", "80"], "readiness": {"tcp": "80", "interval": 0.1}},
    "idle": SLEEPER,
    "gated": {**SLEEPER, "readiness": {"exec": ["/bin/busybox", "test", "-e", "/data/up"], "deadline": 3600}},
    "fetch": shell('/bin/busybox nc "$(/bin/busybox awk \'$2 == "db" {print $1}\' /etc/hosts)" 80', kind="Command"),
}


class Namespace:
    """A place from which the test connects: a host or a container."""

    def __init__(self, handle):
        self.handle = handle

    def call(self, function, *arguments, **options):
        return namespaces.in_network_namespace(self.handle, lambda: function(*arguments, **options))

    def run(self, *words):
        return self.call(subprocess.check_output, words, text=True)

    def socket(self, kind=socket.SOCK_STREAM, timeout=PATIENCE_S):
        made = self.call(socket.socket, socket.AF_INET, kind)
        made.settimeout(timeout)
        return made

    def fetch(self, address, port=80, timeout=PATIENCE_S):
        """The name of the instance that responds, or `refused`, `timeout` or another error."""
        try:
            with self.socket(timeout=timeout) as connection:
                connection.connect((address, port))
                return connection.recv(200).decode().partition(" ")[0]
        except ConnectionRefusedError:
            return "refused"
        except TimeoutError:
            return "timeout"
        except OSError as error:
            return error.strerror

    def lookup(self, name, tcp=False, record_type=1):
        """Query 127.0.0.11. Returns the sorted addresses, or the response code if that is an error."""
        labels = b"".join(bytes([len(label)]) + label for label in name.encode().split(b"."))
        query = struct.pack("!6H", 7, 0x100, 1, 0, 0, 0) + labels + struct.pack("!BHH", 0, record_type, 1)
        with self.socket(socket.SOCK_STREAM if tcp else socket.SOCK_DGRAM) as channel, channel.makefile("rb") as stream:
            channel.connect(("127.0.0.11", 53))
            channel.send(len(query).to_bytes(2) + query if tcp else query)
            response = stream.read(int.from_bytes(stream.read(2))) if tcp else channel.recv(512)
        ends = range(len(query) + 16, len(response) + 1, 16)
        return response[3] & 15 or sorted(socket.inet_ntoa(response[end - 4 : end]) for end in ends)


class Container(Namespace):
    def __init__(self, record):
        super().__init__(f"/proc/{record.init_pid}/ns/net")
        self.root = Path(f"/proc/{record.init_pid}/root")
        self.address, self._hosts = record.address, self.root / "etc/hosts"

    def names(self):
        lines = [line.partition("#")[0].split() for line in self._hosts.read_text().splitlines()]
        return {name: words[0] for words in reversed(lines) for name in words[1:]}

    def resolve(self, name):
        return wait_until(lambda: self.names().get(name), f"{name} in /etc/hosts")


class Host(Namespace):
    def __init__(self, name, address):
        super().__init__(namespaces.new_network_namespace())
        self.name, self.address, self.machine, self.state = name, address, None, "alive"

    def container(self, name):
        wait_until(lambda: self.machine.states().get(name) == "ready", self.machine.describe)
        return Container(self.machine.record(name))


class Lan(contextlib.ExitStack):
    """Hosts on one switch. `publish` stands in for verwalter's transport, using its real service map."""

    def __init__(self, guest):
        super().__init__()
        self.guest, self.hosts = guest, {}
        self.schedule = {"roles": {}, "nodes": {}}
        self.switch = Namespace(namespaces.new_network_namespace())
        self.callback(os.close, self.switch.handle)
        self.switch.call(netlink.create_bridge, "switch")

    def host(self, name):
        host = self.hosts[name] = Host(name, f"192.0.2.{len(self.hosts) + 1}")
        self.callback(os.close, host.handle)
        self.switch.call(netlink.create_veth, name, "eth0", host.handle, "switch")
        netlink.configure(host.handle, "eth0", f"{host.address}/24")
        return host

    def node(self, name, configs=CONFIGS, **master):
        """A host with lithos' files and the routed sandboxes `shop` and `blog`."""
        host, root = self.host(name), Path(tempfile.mkdtemp(prefix="lithos"))
        root.chmod(0o755)
        (root / "var").mkdir()
        machine = host.machine = Machine(root, Path(shutil.copy2(self.guest, root / "guest")))
        self.callback(machine.tear_down)
        machine.write_master(**{"services-file": str(root / "var/services.json"), **master})
        (machine.image("first", CONFIGS | configs) / "etc/hosts").touch()
        (machine.images / "first/etc/resolv.conf").touch()
        for sandbox in ("shop", "blog"):
            machine.sandbox(sandbox, network="routed")
        return host

    def place(self, node, role, **configs):
        """Write a processes file. `db_a="server"` is an entry of the daemon `db`."""
        entries = {name: {"image": "first", "config": f"/config/{config}.yaml"} for name, config in configs.items()}
        job = {"kind": "Command", "image": "first", "config": "/config/fetch.yaml"}
        node.machine.processes({**entries, "fetch": job}, role)
        roles = self.schedule["nodes"].setdefault(node.name, {"roles": {}})["roles"]
        roles[role] = {"daemons": {name: {"daemon": name.partition("_")[0]} for name in configs}}

    def publish(self, *only, wait=True, confirm=False):
        """Give the nodes a new service map and wait until they have applied it. Only with `confirm` do they say so."""
        nodes = [host for host in self.hosts.values() if host.machine]
        reports = {
            node.name: {
                "address": node.address,
                "state": node.state,
                "report": {"instances": msgspec.to_builtins(node.machine.instances())},
            }
            for node in nodes
        }
        for node in nodes if confirm else ():
            reports[node.name]["report"]["routes_generation"] = node.machine.status().routes_generation
        document = {"nodes": reports, "parents": [self.schedule], "now": int(time.time() * 1000)}
        self.schedule["network"] = service_map(self.schedule, input_of(document))
        for node in only or nodes:
            file = node.machine.root / "var/services.json"
            write_whole(file, msgspec.json.encode({**self.schedule["network"], "node": node.name}))
            stamp = f"{file.stat().st_ino}:{file.stat().st_mtime_ns}"
            if wait:
                wait_until(lambda node=node, stamp=stamp: stamp in _applied(node), node.machine.describe)

    def plug(self, host, connected):
        self.switch.call(netlink.set_master, host.name, "switch" if connected else None)


def _applied(node):
    with contextlib.suppress(FileNotFoundError):
        return (node.machine.run_dir / "network/applied.json").read_text()
    return ""


@contextlib.contextmanager
def load(client, address):
    """Connect again and again in the background; yields the growing list of results."""
    results, stop = [], threading.Event()

    def work():
        while not stop.wait(0.005):
            results.append(client.fetch(address))

    thread = threading.Thread(target=work)
    thread.start()
    try:
        yield results
    finally:
        stop.set()
        thread.join()
