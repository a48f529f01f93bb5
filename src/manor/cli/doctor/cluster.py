"""Checks of a cluster over SSH: each machine's own checks, connectivity, clock skew, versions and keys."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Final

from manor.cli.doctor.production import check_production
from manor.cli.doctor.self_test import SKIP_VARIABLE, check_members
from manor.cli.remote import connect_all
from manor.config.errors import ManorError, visible
from manor.config.findings import Finding, Severity
from manor.deploy.client.problems import fetch_problems, format_remedy
from manor.deploy.provision.addresses import clear_text_warning, is_ipv6, is_private, ranked_addresses
from manor.deploy.provision.clusters import Cluster
from manor.deploy.provision.fault_tolerance import fault_tolerance
from manor.deploy.provision.preflight import CLOCK_WARNING_S, FACTS_SCRIPT, PORTS, Facts, parse_facts
from manor.deploy.provision.remote import Remote
from manor.deploy.provision.wireguard import ssh_destination
from manor.host.shell import shell_script
from manor.http.client import NoConnection


def check_cluster(cluster: Cluster, remotes: Sequence[Remote]) -> Iterator[Finding]:
    for check in CLUSTER_CHECKS:
        yield from check(cluster, remotes)


def check_hosts(cluster: Cluster, remotes: Sequence[Remote]) -> Iterator[Finding]:
    """Check all hosts in parallel, then compare them."""
    connect_all(remotes)  # prompts one at a time; errors are reported below
    with ThreadPoolExecutor(max(1, len(remotes))) as pool:
        for findings in pool.map(lambda remote: list(_remote_findings(remote)), remotes):
            yield from findings
        facts = [node for node in pool.map(_gather_facts, remotes) if node is not None]
        saved = {host.login: host.address for host in cluster.file.hosts}  # may differ from the one ssh reaches
        facts = [replace(node, address=saved.get(node.login) or node.address) for node in facts]
        lost = lost_addresses(cluster, facts)
        yield from lost.values()
        yield from stale_endpoints(cluster, facts)
        targets = [node for node in facts if node.login not in lost]
        for findings in pool.map(lambda remote: list(check_connectivity(remote, targets)), remotes):
            yield from findings
    yield from compare_hosts(facts)


def check_size(cluster: Cluster, _remotes: Sequence[Remote]) -> Iterator[Finding]:
    """State what a cluster of this size survives. That is never a warning, because a small cluster is a choice."""
    limits = fault_tolerance(sum(bool(host.address) for host in cluster.file.hosts))
    if limits:
        yield Finding(Severity.PASSED, limits, "cluster size")


def _remote_findings(remote: Remote) -> Iterator[Finding]:
    """Run `manor doctor` on a host and return its problems."""
    try:
        output = remote.run(shell_script("doctor"), f"{SKIP_VARIABLE}=1")
    except ManorError as error:
        yield Finding(Severity.CRITICAL, str(error), remote.login)
        return
    rows = json.loads(output)
    if rows is None:
        yield Finding(Severity.ERROR, "manor is not installed there", remote.login, "run `manor setup`")
        return
    problems = [row for row in rows if row["verdict"] != "ok"]
    for row in problems:
        severity = Severity.ERROR if row["verdict"] == "lacking" else Severity.WARNING
        yield Finding(
            severity, row.get("message", row["text"]), f"{remote.login}: {row['what']}", row.get("remedy", "")
        )
    if not problems:
        yield Finding(Severity.PASSED, "all checks passed", remote.login)


def _gather_facts(remote: Remote) -> Facts | None:
    try:
        began = time.time()
        return parse_facts(remote.login, remote.run(FACTS_SCRIPT, ""), (began + time.time()) / 2)
    except ManorError:
        return None  # _remote_findings has reported it


def compare_hosts(looked: Sequence[Facts]) -> Iterator[Finding]:
    """Find clock skew, differing versions or keys, and duplicate host names or machine ids."""
    for node in looked:
        if abs(node.clock_off_s) > CLOCK_WARNING_S:
            text = f"clock skew of {node.clock_off_s:+.0f} s from this machine"
            yield Finding(Severity.WARNING, text, f"{node.login}: clock", "enable `systemd-timesyncd` or chrony")
        if node.has_old_python:
            text = f"manor still uses Python {node.package_python}, which {node.system} does not update"
            yield Finding(Severity.WARNING, text, f"{node.login}: package", "run `manor setup`")
    for what, values, remedy in (
        ("versions", {node.login: node.package for node in looked}, "run `manor setup` to install one version"),
        ("cluster keys", {node.login: node.key for node in looked}, "run `manor setup` to install one key"),
    ):
        if len(set(values.values())) > 1:
            listed = ", ".join(f"{login} {value or 'none'}" for login, value in values.items())
            yield Finding(Severity.ERROR, f"differ: {listed}", what, remedy)
    for what in ("name", "machine_id"):
        seen: dict[str, str] = {}
        for node in looked:
            first_login = seen.setdefault(getattr(node, what), node.login)
            if first_login != node.login:
                text = f"the same as on {first_login}: {getattr(node, what)}"
                yield Finding(
                    Severity.ERROR, text, f"{node.login}: {what.replace('_', ' ')}", "every machine needs its own"
                )


def check_connectivity(remote: Remote, looked: Sequence[Facts]) -> Iterator[Finding]:
    """Yield a finding for each agent of another node that this machine cannot reach."""
    targets = [f"{node.address}/{port}" for node in looked if node.login != remote.login for port in PORTS]
    try:
        closed = remote.run(shell_script("closed_ports"), *targets).split()
    except ManorError:
        return
    for target in closed:
        address, _, port = target.partition("/")
        text = f"cannot reach {PORTS[int(port)]} at {address}:{port} over TCP"
        yield Finding(Severity.ERROR, text, f"{remote.login}: network")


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


def check_problems(cluster: Cluster, remotes: Sequence[Remote]) -> Iterator[Finding]:
    """Report the cluster's problems. A critical one fails the check, as it fails `manor status`."""
    if {host.login for host in cluster.file.hosts}.isdisjoint(remote.login for remote in remotes):
        return  # machines that are not nodes yet
    try:
        problems = fetch_problems(cluster.any_agent()).problems
    except NoConnection as error:
        remedy = "check `systemctl status verwalter`, and that `sshd -T` allows TCP forwarding"
        yield Finding(Severity.CRITICAL, f"health is unknown: {error}", "cluster", remedy)
        return
    except ManorError as error:
        yield Finding(Severity.CRITICAL, f"health is unknown: {error}", "cluster")
        return
    for problem in problems:
        severity = Severity.CRITICAL if problem.severity == "critical" else Severity.WARNING
        remedy = visible(format_remedy(problem, cluster.name))
        yield Finding(severity, visible(problem.message), f"cluster: {problem.kind}", remedy)
    if not problems:
        yield Finding(Severity.PASSED, "no problems", "cluster")


CLUSTER_CHECKS: Final[tuple[Callable[[Cluster, Sequence[Remote]], Iterator[Finding]], ...]] = (
    check_hosts,
    check_members,
    check_size,
    check_encryption,
    check_problems,
    check_production,
)
