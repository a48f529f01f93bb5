"""Imitations of the servers that people rent or keep at home. No test uses a real provider.

`{n}` is the node's number. Public addresses are from 203.0.113.0/24, which is reserved for documentation, and exist
only inside the namespaces of `internet.py`.
"""

import itertools
from dataclasses import dataclass

PUBLIC = "203.0.113.{n}"
_UNIT = """
[Unit]
DefaultDependencies=no
After=local-fs.target
Before=sysinit.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/bin/sh -e /etc/server-profile
"""


@dataclass(frozen=True)
class Link:
    name: str
    address: str
    gateway: str | None = None
    route: str = "default"
    mtu: int = 1500


@dataclass(frozen=True)
class Profile:
    name: str  # machines with the same one share a private network
    links: tuple[Link, ...]  # unless the first has the public address, that is translated to it
    settings: str = ""  # run at each boot, on any network; $LINK is the first link
    restrictions: str = ""  # likewise, but only on the provider's own network
    forwarded_ports: str | None = None  # the only ones that arrive from outside


# Routed /32 addresses, a cloud network with a smaller MTU, and IPv6.
HETZNER = Profile(
    "hetzner",
    (Link("eth0", f"{PUBLIC}/32", "172.31.1.1"), Link("enp7s0", "10.0.0.1{n}/32", "10.0.0.1", "10.0.0.0/16", 1450)),
    settings="ip address add 2001:db8:{n}::1/64 dev $LINK nodad",
)
# 1:1 NAT, and jumbo frames inside the VPC.
AWS = Profile("aws", (Link("ens5", "172.31.16.1{n}/20", "172.31.16.1", mtu=9001),))
# A VPC, and a private anchor address that other machines do not reach.
DIGITALOCEAN = Profile(
    "ocean",
    (Link("eth0", f"{PUBLIC}/24", "203.0.113.254"), Link("eth1", "10.114.0.1{n}/20")),
    settings="ip address add 10.19.0.1{n}/16 dev $LINK",
)
# 1:1 NAT, and iptables that end with REJECT. The owner has opened what the manual lists.
ORACLE = Profile(
    "oracle",
    (Link("ens3", "10.1.0.1{n}/24", "10.1.0.1", mtu=9000),),
    restrictions="""
        iptables -A INPUT -m state --state RELATED,ESTABLISHED -j ACCEPT
        for match in '-i lo' '-p icmp' '-p tcp --dport 22' '-p tcp --dport 80' '-s 10.1.0.0/24' \\
            '-p udp --dport 51821' '-i manor0'; do
            iptables -A INPUT $match -j ACCEPT
        done
        for chain in INPUT FORWARD; do iptables -A $chain -j REJECT --reject-with icmp-host-prohibited; done
    """,
)
# Settings that the CIS benchmarks ask for, and no private network.
HARDENED = Profile(
    "hardened",
    (Link("eth0", f"{PUBLIC}/24", "203.0.113.254"),),
    settings="""
        sysctl -q net.ipv4.ip_forward=0
        for link in all default; do
            sysctl -q net.ipv4.conf.$link.rp_filter=1 net.ipv4.conf.$link.accept_redirects=0
        done
        for directory in /tmp /dev/shm; do mount -o remount,noexec $directory; done
    """,
    restrictions="""
        echo 'session optional pam_umask.so umask=077' >> /etc/pam.d/sshd
        sysctl -q net.ipv6.conf.all.disable_ipv6=1 net.ipv6.conf.default.disable_ipv6=1
    """,
)
# Behind a router with PPPoE, in local time, and with Docker's bridge.
HOME = Profile(
    "home",
    (Link("eno1", "192.168.1.1{n}/24", "192.168.1.1", mtu=1492),),
    settings="""
        ip link add docker0 up type bridge
        ip address add 172.17.0.1/16 dev docker0
        ln -sf /usr/share/zoneinfo/Asia/Kolkata /etc/localtime
    """,
    forwarded_ports="22, 80",
)


def run_at_boot(disk, script):
    (disk / "etc/server-profile").write_text(script)
    units = disk / "etc/systemd/system"
    (units / "server-profile.service").write_text(_UNIT)
    (units / "sysinit.target.requires").mkdir(exist_ok=True)
    (units / "sysinit.target.requires/server-profile.service").symlink_to("../server-profile.service")


def make_different(cluster):
    """Give each node on an ordinary bridge the settings of another profile."""
    profiles = itertools.cycle((DIGITALOCEAN, HARDENED, HOME, HETZNER))
    for number, name in enumerate(cluster.names, 1):
        run_at_boot(cluster.spec(name).disk, "LINK=eth0\n" + next(profiles).settings.format(n=number))
    return cluster
