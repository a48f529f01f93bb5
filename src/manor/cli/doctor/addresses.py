"""Checks of the cluster addresses: each node still has its own, and public ones carry no unencrypted traffic."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from manor.config.findings import Finding, Severity
from manor.deploy.provision.addresses import clear_text_warning, is_ipv6, is_private, ranked_addresses
from manor.deploy.provision.clusters import Cluster
from manor.deploy.provision.preflight import Facts
from manor.deploy.provision.remote import Remote
from manor.deploy.provision.wireguard import ssh_destination


def check_encryption(cluster: Cluster, _remotes: Sequence[Remote]) -> Iterator[Finding]:
    if warning := clear_text_warning(cluster.file.hosts):
        yield Finding(Severity.WARNING, warning, "encryption")


def lost_addresses(cluster: Cluster, nodes: Sequence[Facts]) -> dict[str, Finding]:
    """Return a finding, by login, for each node that no longer has the address at which the others know it."""
    saved = {host.login: host.address for host in cluster.file.hosts}
    findings = {}
    for node in nodes:
        address = saved.get(node.login)
        if address and not is_ipv6(address) and address not in (*node.interfaces, "0.0.0.0"):
            present = ", ".join(ranked_addresses(node)) or "no IPv4 address"
            text = f"has {present}, but no longer its cluster address {address}"
            findings[node.login] = Finding(Severity.ERROR, text, f"{node.login}: address", "run `manor setup`")
    return findings


def stale_endpoints(cluster: Cluster, nodes: Sequence[Facts]) -> Iterator[Finding]:
    """Warn of each node whose WireGuard endpoint is no longer its public address.

    WireGuard follows a node to its new public address, but forgets it when the other nodes restart.
    """
    saved = {host.login: host.wireguard.host for host in cluster.file.hosts if host.wireguard is not None}
    for node in nodes:
        endpoint = saved.get(node.login)
        if endpoint is None or is_ipv6(endpoint) or endpoint in node.interfaces:
            continue
        present = {*node.interfaces, ssh_destination(cluster, node.login)}
        public = ", ".join(sorted(address for address in present if not is_private(address)))
        if public and endpoint not in present:
            text = f"has {public}, but its WireGuard endpoint is {endpoint}"
            yield Finding(Severity.WARNING, text, f"{node.login}: address", "if that has changed, run `manor setup`")
