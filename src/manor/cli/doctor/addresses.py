"""Checks of the cluster addresses: each node still has its own, and public ones carry no unencrypted traffic."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from manor.cli.doctor.finding import Finding, Verdict
from manor.provision.addresses import clear_text_warning, is_ipv6, ranked_addresses
from manor.provision.clusters import Cluster, Remote
from manor.provision.preflight import Facts


def check_encryption(cluster: Cluster, _remotes: Sequence[Remote]) -> Iterator[Finding]:
    if warning := clear_text_warning(cluster.file.hosts):
        yield Finding("encryption", Verdict.WARNING, warning)


def lost_addresses(cluster: Cluster, nodes: Sequence[Facts]) -> dict[str, Finding]:
    """A finding, by login, for each node that no longer has the address at which the others know it."""
    saved = {host.login: host.address for host in cluster.file.hosts}
    findings = {}
    for node in nodes:
        address = saved.get(node.login)
        if address and not is_ipv6(address) and address not in node.interfaces:
            present = ", ".join(ranked_addresses(node)) or "no IPv4 address"
            text = f"has {present}, but no longer its cluster address {address}; run `manor setup`"
            findings[node.login] = Finding(f"{node.login}: address", Verdict.LACKING, text)
    return findings
