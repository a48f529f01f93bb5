"""Nodes on the networks of `servers.py`, joined by a router in a namespace of its own that has no other link."""

import contextlib
import shutil
import socket
import subprocess
from functools import partial
from pathlib import Path

from manor.cli.demo import node
from manor.cli.demo.cluster import REACHABLE_WITHIN_S, Cluster
from manor.host.kernel.namespaces import in_network_namespace
from tests.cli.demo.machines import machines
from tests.cli.demo.servers import PUBLIC, run_at_boot
from tests.cli.demo.snapshot import installed_tree
from tests.waiting import NODE_ERRORS, wait_until

_OPERATOR = "192.0.2.1"
# The nodes have no package mirror, and this kernel may lack WireGuard.
_PACKAGES = ("wireguard-go", "wireguard-tools", "iptables", "netbase")
_TUN = "mkdir -p /dev/net; mknod /dev/net/tun c 10 200"
_ROUTER = f"""
ip link set lo up
ip address add {_OPERATOR}/32 dev lo
sysctl -q net.ipv4.ip_forward=1 net.ipv4.conf.all.proxy_arp=1 net.ipv4.conf.all.send_redirects=0
nft -f - <<END
table ip router {{
    chain prerouting {{ type nat hook prerouting priority -100; }}
    chain output {{ type nat hook output priority -100; }}
    chain postrouting {{ type nat hook postrouting priority 100; }}
    chain forward {{
        type filter hook forward priority 0; policy drop
        ct original ip daddr 203.0.113.0/24 accept
        ct state related accept
    }}
}}
END
"""


@contextlib.contextmanager
def rented_servers(*profiles):
    """Yield a cluster with one node for each profile. ssh arrives at their public addresses."""
    command = ["unshare", "--net", "sh", "-ec", f"{_ROUTER}\necho ready; exec cat"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as router:
        assert router.stdout.readline() == b"ready\n"
        prepare = partial(RentedServers, profiles=profiles, router=f"/proc/{router.pid}/ns/net")
        with machines(len(profiles), base=installed_tree(), prepare=prepare) as cluster:
            yield cluster


class RentedServers(Cluster):
    def __init__(self, cluster, profiles, router):
        super().__init__(cluster.directory, cluster.record)
        self.router = router
        self.profiles = dict(zip(self.names, profiles, strict=True))
        config = self.directory / "ssh_config"
        config.write_text("".join(map(self._ssh_host, self.names)) + config.read_text())
        for name in self.names:
            disk = self.spec(name).disk
            _copy_packages(disk)
            (disk / "etc/hosts").write_text(f"127.0.0.1 localhost\n127.0.1.1 {name}\n")
            run_at_boot(disk, _for_node(name, _boot_commands(self.profiles[name])))
            self.on_router(_for_node(name, _provider_rules(self.profiles[name])))

    def on_router(self, script):
        subprocess.run(["nsenter", f"--net={self.router}", "sh", "-ec", script], check=True)

    def public_address(self, name):
        return _for_node(name, [PUBLIC])

    def connect_from_outside(self, name, port):
        connect = partial(socket.create_connection, (self.public_address(name), port), 30)
        return in_network_namespace(self.router, connect)

    def start_node(self, name):
        running = node.boot(self.spec(name), self.record.bridge)
        self._note(name, running)
        self.on_router(_for_node(name, _cables(self.profiles[name], running.pid)))
        wait_until(
            lambda: self.run(name, "true") == "", f"{name} answers", within_s=REACHABLE_WITHIN_S, tolerate=NODE_ERRORS
        )
        return running

    def _ssh_host(self, name):
        return f"""Host {name}
            HostName {self.public_address(name)}
            HostKeyAlias {name}
            ControlPath {self.directory}/ssh-%r-{self.address(name)}
            ProxyCommand nsenter --net={self.router} busybox nc %h %p\n"""


def _for_node(name, lines):
    return "\n".join(lines).replace("{n}", name.removeprefix("node"))


def _copy_packages(disk):
    files = subprocess.check_output(["dpkg", "-L", *_PACKAGES], text=True).split()
    for path in (Path(name) for name in files if not name.startswith("/usr/share")):
        target = disk / path.relative_to("/")
        if path.is_file() and not target.exists():
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(path, target)
    for program in ("iptables", "iptables-save", "iptables-restore"):
        (disk / "usr/sbin" / program).symlink_to("xtables-nft-multi")
    (disk / "etc/wireguard").mkdir(exist_ok=True)


def _boot_commands(profile):
    yield f"{_TUN}; ip link delete eth0; LINK={profile.links[0].name}"
    for index, link in enumerate(profile.links):
        yield f"until ip link set cable{index} name {link.name}; do sleep 0.1; done"
        yield f"ip link set {link.name} up mtu {link.mtu}; ip address add {link.address} dev {link.name}"
        if link.gateway:
            yield f"ip route add {link.route} via {link.gateway} dev {link.name} onlink"
    yield profile.settings
    yield profile.restrictions


def _cables(profile, pid):
    for index, link in enumerate(profile.links):
        port = f"{profile.name}{{n}}-{index}"
        yield f"ip link delete {port} 2>/dev/null || true"
        yield f"ip link add {port} up mtu {link.mtu} type veth peer name cable{index} netns {pid}"
        yield f"sysctl -q net.ipv4.neigh.{port}.proxy_delay=0"
        yield f"ip route replace {link.address.partition('/')[0]} dev {port} src {_OPERATOR}"
        if link.gateway:
            yield f"ip address add {link.gateway}/32 dev {port}"
    yield f"ip route replace {PUBLIC} dev {profile.name}{{n}}-0 src {_OPERATOR}"


def _provider_rules(profile):
    rules = [f'forward iifname "{profile.name}*" oifname "{profile.name}*" accept']
    inside = profile.links[0].address.partition("/")[0]
    if inside != PUBLIC:
        ports = f"tcp dport {{ {profile.forwarded_ports} }}" if profile.forwarded_ports else ""
        rules += [f"{chain} ip daddr {PUBLIC} {ports} dnat to {inside}" for chain in ("prerouting", "output")]
        rules.append(f"postrouting ip saddr {inside} ct original ip daddr 203.0.113.0/24 snat to {PUBLIC}")
    return [f"nft 'add rule ip router {rule}'" for rule in rules]
