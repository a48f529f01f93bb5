"""A build's network: public IPv4 addresses through slirp4netns, and what root allows besides.

The rules are in a namespace that belongs to the node's root, so the build can neither change nor bypass them.
"""

from __future__ import annotations

import ipaddress
import os
import re
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from manor.config.errors import ManorError
from manor.deploy.provision.node_state import RECORD, parse_record
from manor.host.kernel import namespaces
from manor.lithos.process_config import read_master

NAME_SERVER: Final = "10.0.2.3"  # slirp4netns relays it to the node's
# Loopback (also as slirp4netns shows it), link-local, and the metadata services outside of that range.
NEVER: Final = ("0.0.0.0/8", "127.0.0.0/8", "10.0.2.2", "169.254.0.0/16", "168.63.129.16", "100.100.100.200",
                "192.0.0.0/24")  # fmt: skip
PRIVATE: Final = ("10.0.0.0/8", "100.64.0.0/10", "172.16.0.0/12", "192.168.0.0/16", "198.18.0.0/15", "224.0.0.0/3")


def ruleset(cluster: Sequence[str], allowed: Sequence[str]) -> str:
    """Return the nftables rules that limit what a build can reach.

    An allowed network does not include the cluster's addresses in it; an allowed single address does.
    """
    single = [network for network in allowed if ipaddress.IPv4Network(network).num_addresses == 1]
    groups = ((NEVER, "reject"), (single, "accept"), (cluster, "reject"), (allowed, "accept"), (PRIVATE, "reject"))
    rules = [
        "oif lo accept",
        f"ip daddr {NAME_SERVER} udp dport 53 accept",
        f"ip daddr {NAME_SERVER} tcp dport 53 accept",  # a truncated response is requested again over TCP
        f"ip daddr {NAME_SERVER} reject",
        "meta nfproto ipv6 reject",
        *(f"ip daddr {network} {verdict}" for networks, verdict in groups for network in networks),
    ]
    return "\n".join(["table inet build {", "chain output {", "type filter hook output priority 0", *rules, "}", "}\n"])


def cluster_addresses() -> list[str]:
    """Return the IPv4 addresses of this node, of the other members, and of containers."""
    master = read_master().value
    found = [master.bridge_addresses, master.routed_addresses, master.service_addresses, master.overlay_addresses]
    found += re.findall(r"([0-9.]+)\n\s+/32 host LOCAL", Path("/proc/net/fib_trie").read_text())
    for member in parse_record(Path(RECORD).read_bytes()).live_members.values():
        found += [member.address, *([member.wireguard.host] if member.wireguard else ())]
    return sorted({address for address in found if re.fullmatch("[0-9./]+", address)})


def create_network(allowed: Sequence[str]) -> int:
    """Return a connected network namespace. slirp4netns runs until the unit stops."""
    namespace, rules = namespaces.new_network_namespace(), ruleset(cluster_addresses(), allowed).encode()
    namespaces.in_network_namespace(
        namespace, lambda: subprocess.run(["nft", "-f", "-"], input=rules, capture_output=True, check=True)
    )
    ready, signal_ready = os.pipe()
    options = ["--configure", "--mtu=65520", "--disable-host-loopback", "--enable-sandbox", "--enable-seccomp"]
    options += [f"--ready-fd={signal_ready}", "--netns-type=path"]
    subprocess.Popen(
        ["slirp4netns", *options, f"/proc/self/fd/{namespace}", "tap0"],
        pass_fds=[signal_ready, namespace], stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL,
    )  # fmt: skip
    os.close(signal_ready)
    if not os.read(ready, 1):
        raise ManorError("slirp4netns did not start; see `journalctl -u 'manor-build@*'`")
    return namespace
